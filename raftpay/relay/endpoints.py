"""The relay's configuration file. Nothing else names an endpoint, least of all a payment."""

import re
import ssl
import tomllib
from fnmatch import fnmatchcase
from hashlib import blake2b
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from raftpay.errors import ConfigError, RaftpayError
from raftpay.ledger.query.changes import CHANGE_KINDS
from raftpay.relay.events import SHORT_BYTES_MAX

Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,64}\Z")]
Text = Annotated[str, Meta(min_length=1)]
ANSWER_S_MAX: Final = 15.0
BYTES_MAX: Final = 64 * 1024 * 1024
_EXAMPLE: Final = "docs/guides/relay.md has an example"


class DeliveryError(RaftpayError):
    """An endpoint has not confirmed an event. pause_s: how long it asks to be left alone; inf for good."""

    def __init__(self, message: str, pause_s: float = 0.0) -> None:
        super().__init__(message)
        self.pause_s = pause_s


class Endpoint(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """after: where to begin while it has no position. No default would be harmless: one repeats, the other skips.

    kinds: patterns such as "hold.*". ca_file: instead of the system's CAs.
    rewinds: its receiver handles `ledger.rewound`. internal: it also gets the events of raftpay's own rows.
    bytes_max: of a request or message; a larger event goes in its short form.
    """

    url: Text
    after: Text
    kinds: Annotated[tuple[str, ...], Meta(min_length=1)] = ("*",)
    ca_file: str = ""
    certificate_file: str = ""
    key_file: str = ""
    rewinds: bool = False
    internal: bool = True
    bytes_max: Annotated[int, Meta(ge=2 * SHORT_BYTES_MAX, le=BYTES_MAX)] | None = None

    @property
    def target(self) -> str:
        """Tells apart endpoints that two files call by one name. Passwords are left out."""
        said = re.sub(r"//[^, ]*@", "//", self.url), sorted(self.kinds), self.subject if isinstance(self, Nats) else ""
        return blake2b(msgspec.json.encode(said), digest_size=6).hexdigest()

    def tls(self, folder: Path) -> ssl.SSLContext:
        """Raises ConfigError."""
        named = f"ca_file: {self.ca_file}"
        try:
            tls = ssl.create_default_context(cafile=folder / self.ca_file if self.ca_file else None)
            if self.certificate_file or self.key_file:
                key_file = self.key_file or self.certificate_file
                named = f"certificate_file: {self.certificate_file!r} with the key in {key_file!r}"
                # Without a password, OpenSSL would ask for one at the terminal.
                tls.load_cert_chain(folder / self.certificate_file, folder / key_file, password="")
        except (OSError, ValueError) as error:
            raise ConfigError(f"{named} cannot be used: {error}") from error
        return tls

    def takes(self, kind: str) -> bool:
        return any(fnmatchcase(kind, pattern) for pattern in self.kinds)


class Webhook(Endpoint, frozen=True, kw_only=True):
    """allow_http: also to another machine. batch: events in a request. concurrency: requests at a time."""

    secret_file: Text
    allow_http: bool = False
    proxy: str = ""
    batch: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    concurrency: Annotated[int, Meta(ge=1, le=256)] = 1

    def __post_init__(self) -> None:
        if self.batch and self.concurrency > 1:
            raise ValueError("found both batch and concurrency, expected one of them")


class Nats(Endpoint, frozen=True, kw_only=True):
    """subject: events go to SUBJECT.KIND. stream: created for these subjects if it is missing, with `replicas`.

    duplicate_window_s: for how long that stream remembers ids. A relay repeats few events, but only once it is back.
    """

    subject: Annotated[str, Meta(pattern=r"^[\w-]+(\.[\w-]+)*\Z")] = "raftpay"
    stream: Name | None = None
    replicas: Annotated[int, Meta(ge=1, le=5)] | None = None
    credentials_file: str = ""
    in_flight: Annotated[int, Meta(ge=1, le=4096)] = 1
    duplicate_window_s: Annotated[int, Meta(ge=1, le=7 * 86_400)] | None = None

    def __post_init__(self) -> None:
        if self.replicas and not self.stream:
            raise ValueError("found replicas, which needs `stream`")
        if self.duplicate_window_s and not self.stream:
            raise ValueError("found duplicate_window_s, which needs `stream`")


class Endpoints(Struct, frozen=True, forbid_unknown_fields=True):
    """By name. positions: the folder of their cursor files. Paths are relative to the file."""

    positions: Text = "relay-positions"
    webhook: dict[Name, Webhook] = {}
    nats: dict[Name, Nats] = {}

    @property
    def by_name(self) -> dict[str, Webhook | Nats]:
        webhooks = {f"webhook.{name}": one for name, one in self.webhook.items()}
        return {**webhooks, **{f"nats.{name}": one for name, one in self.nats.items()}}


def load(path: Path) -> Endpoints:
    """Raises ConfigError."""
    try:
        return parse(path.read_text(encoding="utf-8-sig"), path)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: cannot be read as UTF-8 text ({error}); {_EXAMPLE}") from error


def _check_each_endpoint(document: dict[str, object], path: Path) -> None:
    """Raises a ConfigError that names the endpoint, which msgspec's error about the whole file does not."""
    for section, kind in (("webhook", Webhook), ("nats", Nats)):
        tables = document.get(section)
        for name, table in tables.items() if isinstance(tables, dict) else ():
            try:
                msgspec.convert(name, Name)
                msgspec.convert(table, kind)
            except msgspec.ValidationError as error:
                raise ConfigError(f"{path}: [{section}.{name}] {error}; {_EXAMPLE}") from error


def parse(text: str, path: Path) -> Endpoints:
    try:
        document = tomllib.loads(text)
        _check_each_endpoint(document, path)
        endpoints = msgspec.convert(document, Endpoints)
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise ConfigError(f"{path}: {error}; {_EXAMPLE}") from error
    if not endpoints.webhook and not endpoints.nats:
        raise ConfigError(f"{path}: found no endpoint, expected [webhook.NAME] or [nats.NAME]; {_EXAMPLE}")
    for name, endpoint in (*endpoints.webhook.items(), *endpoints.nats.items()):
        for pattern in endpoint.kinds:
            # A mistyped one would skip those events for good.
            if not any(fnmatchcase(kind, pattern) for kind in CHANGE_KINDS):
                raise ConfigError(f"{path}: kinds of {name}: {pattern!r} matches none of {', '.join(CHANGE_KINDS)}")
    return endpoints

"""The relay's configuration file. Nothing else names an endpoint, least of all a payment."""

import tomllib
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from raftpay.errors import ConfigError, RaftpayError
from raftpay.ledger.changes import CHANGE_KINDS

Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]{1,64}\Z")]
Text = Annotated[str, Meta(min_length=1)]
_EXAMPLE: Final = "docs/guides/relay.md has an example"


class DeliveryError(RaftpayError):
    """An endpoint has not confirmed an event. pause_s: how long it asks to be left alone."""

    def __init__(self, message: str, pause_s: float = 0.0) -> None:
        super().__init__(message)
        self.pause_s = pause_s


class Endpoint(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """after: where to begin while it has no position. No default would be harmless: one repeats, the other skips.

    kinds: patterns such as "hold.*". ca_file: instead of the system's CAs.
    """

    url: Text
    after: Text
    kinds: Annotated[tuple[str, ...], Meta(min_length=1)] = ("*",)
    ca_file: str = ""

    def takes(self, kind: str) -> bool:
        return any(fnmatchcase(kind, pattern) for pattern in self.kinds)


class Webhook(Endpoint, frozen=True, kw_only=True):
    """allow_http: also to another machine."""

    secret_file: Text
    allow_http: bool = False


class Nats(Endpoint, frozen=True, kw_only=True):
    """subject: events go to SUBJECT.KIND. stream: created for these subjects if it is missing."""

    subject: Annotated[str, Meta(pattern=r"^[\w-]+(\.[\w-]+)*\Z")] = "raftpay"
    stream: Name | None = None


class Endpoints(Struct, frozen=True, forbid_unknown_fields=True):
    """By name. positions: the folder of their cursor files. Paths are relative to the file."""

    positions: Text = "relay-positions"
    webhook: dict[Name, Webhook] = {}
    nats: dict[Name, Nats] = {}


def load(path: Path) -> Endpoints:
    """Raises ConfigError."""
    try:
        return parse(path.read_text(encoding="utf-8-sig"), path)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: cannot be read as UTF-8 text ({error}); {_EXAMPLE}") from error


def parse(text: str, path: Path) -> Endpoints:
    try:
        endpoints = msgspec.convert(tomllib.loads(text), Endpoints)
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

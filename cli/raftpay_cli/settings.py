"""The global options and what follows from them: which cluster a command talks to.

Light on purpose: neither the configuration reader nor the client is imported before a command needs it.
"""

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftpay.addresses import split_address
from raftpay.errors import ConfigError
from raftpay_cli.exits import Done, ExitCode

if TYPE_CHECKING:
    from raftpay.admin.discovery import ClusterSurvey
    from raftpay.config import ClusterConfig

DEADLINE_DEFAULT_S: Final = 10.0
DEADLINE_MAX_S: Final = 86_400.0
DATA_DEFAULT: Final = "raftpay-data"
CONFIG_NAME: Final = "cluster.toml"


def _path_of_environment(name: str) -> Path | None:
    value = os.environ.get(name)
    return Path(value) if value else None


@dataclass(slots=True)
class CliSettings:
    """The global options of one command line.

    config: the cluster.toml given by option or environment, or None.
    given_addresses: the client addresses given; they take precedence over those of a cluster.toml.
    given_certificate: the certificate given by option or environment; it takes precedence over that of a cluster.toml.
    deadline_s: how long one request to the cluster may take.
    is_json: whether to print data as JSON.
    is_local: whether one node answers from its own books, however old.
    done: what the command has changed so far, or None.
    """

    config: Path | None = field(default_factory=lambda: _path_of_environment("RAFTPAY_CONFIG"))
    given_addresses: tuple[str, ...] = ()
    given_certificate: Path | None = field(default_factory=lambda: _path_of_environment("RAFTPAY_CERTIFICATE"))
    deadline_s: float = DEADLINE_DEFAULT_S
    is_json: bool = False
    is_local: bool = False
    done: Done | None = None

    def mark_done(self, what: str, code: ExitCode = ExitCode.OK) -> ExitCode:
        """Call this as soon as something has certainly been changed, before anything is printed. Returns `code`.

        From then on the command exits with `code`, even if its output cannot be written, it is interrupted, or it fails
        otherwise; `what` is then printed on stderr. A code that looks like a failure would make a script do it again.
        """
        self.done = Done(what, code)
        return code

    def config_path(self) -> Path:
        """The cluster.toml to use: the one given, or else the one found here. Raises ConfigError if there is none."""
        if self.config is not None:
            return self.config
        candidates = [Path(CONFIG_NAME), Path(DATA_DEFAULT, CONFIG_NAME)]
        for path in candidates:
            if path.is_file():
                return path
        raise ConfigError(
            f"no cluster is given, and neither {candidates[0]} nor {candidates[1]} exists in {os.getcwd()}: "
            "use --config PATH or --address HOST:PORT, or start a local cluster with `raftpay up`"
        )

    def directory(self, data: Path | None) -> Path:
        """The directory of a local cluster: from --data, or else that of --config, or else ./raftpay-data."""
        if data is not None:
            return data
        if self.config is None:
            return Path(DATA_DEFAULT)
        if self.config.name != CONFIG_NAME:
            raise ConfigError(f"{self.config}: a local cluster keeps its configuration in a file called {CONFIG_NAME}")
        return self.config.parent

    def cluster(self) -> "ClusterConfig":
        """The configuration of the cluster, read and checked. Raises ConfigError."""
        from raftpay.config import load  # noqa: PLC0415 - `raftpay --help` needs no TOML reader

        return load(self.config_path())

    def cluster_id(self) -> str | None:
        """The cluster that the nodes must belong to; None if only addresses were given."""
        return None if self.given_addresses else self.cluster().cluster_id

    def certificate(self) -> Path | None:
        """The certificate to use with the nodes; None for a cluster without TLS."""
        if self.given_certificate is not None or self.given_addresses:
            return self.given_certificate
        default = self.cluster().certificate
        if default is not None and os.environ.get("RAFTPAY_CERTIFICATE") == "":
            raise ConfigError(f"RAFTPAY_CERTIFICATE is empty. Set it, or unset it to act as {default.name}")
        return default

    def addresses(self) -> list[str]:
        """The client addresses to use, "host:port": those of the current members; if none answers, the given ones.

        Raises ConfigError if no cluster is given, or if another cluster answers there.
        """
        from raftpay.admin.discovery import reachable_addresses  # noqa: PLC0415 - as in `cluster`

        return reachable_addresses(self.named_addresses(), cluster_id=self.cluster_id(), certificate=self.certificate())

    def view(self, *, timeout_s: float) -> "ClusterSurvey":
        """What all nodes of the cluster say of themselves and each other right now. Raises ConfigError."""
        from raftpay.admin.discovery import survey_cluster  # noqa: PLC0415 - as in `cluster`

        return survey_cluster(
            self.named_addresses(),
            cluster_id=self.cluster_id(),
            timeout_s=min(timeout_s, self.deadline_s),
            certificate=self.certificate(),
        )

    def named_addresses(self) -> dict[str, str]:
        """The given client addresses: by node name, or by the address itself if given as such."""
        if self.given_addresses:
            return {_checked_address(address): address for address in self.given_addresses}
        return {node.name: node.client for node in self.cluster().nodes.values()}

    def data_directories(self) -> dict[str, Path]:
        """The data directories from the cluster.toml; none if only addresses were given."""
        return {} if self.given_addresses else {node.name: node.data for node in self.cluster().nodes.values()}


def _checked_address(address: str) -> str:
    try:
        split_address(address)
    except ValueError as error:
        raise ConfigError(f"--address {address!r} is not HOST:PORT: write it like 127.0.0.1:7201") from error
    return address

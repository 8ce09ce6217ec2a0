"""The files for a machine that replaces another one. Called by `raftpay member replace`.

Its cluster file lists the members as they will be. The files of the other hosts stay as they are, because a node takes
the addresses that its file lacks from the log.
"""

import copy
import shutil
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from raftpay.addresses import split_address
from raftpay.config import ClusterConfig, NodeConfig, name_complaint, parse
from raftpay.drafts import replace_atomically
from raftpay.errors import ConfigError
from raftpay.operations import MemberInfo
from raftpay.ops.new_cluster import IDENTITY_NAME, KEY_NAME, make_host, node_table, section
from raftpay.storage.directory import IDENTITY_NAME as DIRECTORY_IDENTITY
from raftpay.wire.tls import NODES_CA

Table = dict[str, Any]  # Any: what TOML carries


class ReplacementNode(NamedTuple):
    """A node with a new name. Where its zone or a port is None, it has that of the node that it replaces."""

    name: str
    host: str
    zone: str | None = None
    ports: tuple[int | None, ...] = (None, None, None)


class NewHost:
    """Checks everything, and writes nothing yet. All methods raise ConfigError.

    config: the operator's file. members: as the leader has them. new: None if the machine keeps name and address.
    node: the new one. is_member: the cluster knows it already. folder: what is to be copied to its host.
    """

    def __init__(
        self, config: ClusterConfig, members: Sequence[MemberInfo], old: str, new: ReplacementNode | None
    ) -> None:
        by_name = {member.name: member for member in members}
        if old not in by_name:
            raise ConfigError(f"{old} is not a member; the members are {', '.join(by_name)}")
        self._document = tomllib.loads(config.path.read_text(encoding="utf-8-sig"))
        tables = {member.name: _table_of(member, self._document["nodes"]) for member in members}
        places = {member.name: member.replaces for member in members if member.replaces}
        if new is not None:
            before = self._document["nodes"].get(new.name) if new.name in places else None
            tables[new.name], places[new.name] = _successor_table(new, before or tables[old]), old
            _check_name(new.name, tables[new.name], by_name.get(new.name), old)
        elif old in places.values():
            raise ConfigError(f"{old} is being replaced already: see `raftpay member list`")
        for successor, replaced in places.items():
            is_voter = successor in by_name and by_name[successor].is_voter
            tables[successor]["spare"] = by_name[replaced].is_spare and not is_voter
        name = old if new is None else new.name
        self._document["nodes"] = {other: table for other, table in tables.items() if other not in places.values()}
        self._config = parse(_render_document(self._document), config.path)
        self._keys = _secrets(config)
        self.node: NodeConfig = self._config.node(name)
        self.is_member, self.folder = name in by_name, config.path.parent / name
        _check_folder(self.folder, config, is_repeated=new is not None and self.is_member)

    def write_folder(self) -> None:
        """Only its owner may enter it: it has the keys."""
        document = copy.deepcopy(self._document)
        document.get("tls", {}).pop("folder", None)
        for name, key in (("backup", KEY_NAME), ("standby", IDENTITY_NAME)):
            if key in self._keys:
                document[name]["key"] = key
        try:
            self.folder.mkdir(mode=0o700, exist_ok=True)
            self.folder.chmod(0o700)
            make_host(self._config, self.node.name, _render_document(document), self._keys)
        except OSError as error:
            raise ConfigError(
                f"{self.folder} cannot be filled: {error.strerror}. Mend that, and run this again"
            ) from error

    def update_own_file(self) -> Path:
        """For later commands, certificates and restores. Returns a copy of the file as it was, with its comments."""
        path = self._config.path
        before = path.with_name(f"{path.name}.before-{self.node.name}")
        try:
            if not before.exists():
                shutil.copy(path, before)
            with replace_atomically(path.resolve(), mode=path.stat().st_mode & 0o777) as file:
                file.write(_render_document(self._document).encode())
        except OSError as error:
            raise ConfigError(f"{path} cannot be updated: {error.strerror}. Mend that, and run this again") from error
        return before


def _table_of(member: MemberInfo, in_file: dict[str, Table]) -> Table:
    host, peer_port = split_address(member.peer)
    guessed = node_table(member.name, host, (peer_port, split_address(member.client)[1], 0))
    table = in_file.get(member.name) or guessed | {"client": member.client, "joins": True}
    return table | {"spare": member.is_spare, "zone": table.get("zone", member.zone)}


def _successor_table(new: ReplacementNode, like: Table) -> Table:
    if complaint := name_complaint(new.name):
        raise ConfigError(f"--with: {complaint}")
    usual = (split_address(like[key])[1] if key in like else 0 for key in ("peer", "client", "metrics"))
    ports = [port if given is None else given for given, port in zip(new.ports, usual, strict=True)]
    data = Path(like["data"]).parent / f"data-{new.name}"
    zone = like.get("zone", "") if new.zone is None else new.zone
    return node_table(new.name, new.host, ports) | {"data": str(data), "joins": True, "zone": zone}


def _check_name(name: str, table: Table, known: MemberInfo | None, old: str) -> None:
    """The same command may be run again."""
    if known is not None and (known.replaces, known.peer, known.client) != (old, table["peer"], table["client"]):
        raise ConfigError(
            f"--with: {name} is a member already, at {known.peer}. A new address needs a new name; if the new machine "
            f"has the address of {old}, leave out --with"
        )


def _check_folder(folder: Path, config: ClusterConfig, *, is_repeated: bool) -> None:
    """All that is in it goes to the new host. is_repeated: the new node may run there already."""
    uses = {node.data: f"the data of {node.name}" for node in config.nodes.values()}
    if config.tls is not None:
        uses[config.tls.folder.resolve()] = "the keys of the CAs"
    if use := uses.get(folder.resolve()):
        raise ConfigError(
            f"{folder} is for {use}, so it cannot be the new host's folder. Give the new node another name, with "
            "--with NAME=HOST. Nothing was changed"
        )
    if not is_repeated and (found := next(folder.glob(f"*/{DIRECTORY_IDENTITY}"), None)):
        raise ConfigError(
            f"{found.parent} is a data directory, and a node must never start from an old copy of one. Move it out of "
            f"{folder.name}, then run this again. Nothing was changed"
        )


def _secrets(config: ClusterConfig) -> dict[str, Path]:
    """The backup's key files by their names on the new host."""
    places = {KEY_NAME: config.backup, IDENTITY_NAME: config.standby}
    keys = {name: place.key for name, place in places.items() if place is not None and place.key is not None}
    for path in (*keys.values(), *([] if config.tls is None else [config.tls.folder / f"{NODES_CA}.key"])):
        if not path.is_file():
            raise ConfigError(
                f"{path} is missing, and the new host's files cannot be made without it. Put it there, or use the "
                "cluster file in the folder that `raftpay init` made. Nothing was changed"
            )
    return keys


def _render_document(document: Table) -> str:
    parts = [section(name, table) for name, table in document.items() if name != "nodes"]
    for name, table in document["nodes"].items():
        parts.append(section(f"nodes.{name}", {key: value for key, value in table.items() if value}))
    return "# Written by `raftpay member replace`. cluster.example.toml explains all keys.\n" + "".join(parts)

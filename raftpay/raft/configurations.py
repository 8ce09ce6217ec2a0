"""Who belongs to the group: the configurations in the log, and the rules for the next one (Raft thesis chapter 4).

A configuration is an entry that lists all members. The last one in the log is in force, committed or not (thesis 4.1;
S23: stock forgets an uncommitted one on restart). Each differs from the previous one in one voter, so that any
majority of one overlaps any majority of the other. The next is proposed only when the last has been applied (S10: stock
lets several overlap).

A member counts with one incarnation: the memory, on its disk, of its votes and acknowledgements. A replaced disk has
another incarnation. Its votes and acknowledgements are not counted until a configuration lists that incarnation as a
learner (a change of one member, like removing the old one) and, once it has everything, another as a voter. Numbers and
names only: no sockets, no clock, no PySyncObj.

Holding an upgrade: the command version stays as it is, so that the nodes can go back to their old release.

The cluster's version is the lowest that its configuration lists for a member.
1. A node that holds announces the old version in its hello, which any leader, of any release, puts into the
   configuration. So one such node is enough, and it holds while it is down.
2. An operator finishes the upgrade with a configuration in which all have the new version.
3. A hold never lowers a version that the cluster has had. So it ends with rule 2, whatever the nodes go on announcing.
"""

import hashlib
from collections.abc import Container, Iterable, Mapping
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftpay.errors import MembershipError, ProtocolError
from raftpay.raft.messages import Hello

# Entry 1 is PySyncObj's own, the same in every log. The first configuration counts as being there.
BOOTSTRAP_INDEX: Final = 1
VOTERS_MAX: Final = 7
# With one voter left, losing one disk would lose money.
VOTERS_MIN: Final = 2
# The first command version whose nodes know spares. An older leader would give them a vote.
SPARES_VERSION: Final = 5


class Replaced(Struct, frozen=True, array_like=True):
    """by: the spare that took a member's vote. time_ns: by the cluster's clock. evidence: why, in words."""

    by: str
    time_ns: int
    evidence: str


class Member(Struct, frozen=True, array_like=True):
    """peer, client: addresses "host:port". is_voter: False for a learner, which gets the log but is not counted.

    incarnation: of its data directory; 0 until it has been met. command_version: the newest that it can apply.
    is_spare: it is not to vote. If it still does, it has been replaced, and the next change takes its vote.
    zone: as given when it was added. replaces: the member whose place it takes, and that is then removed.
    replaced: how it became a spare, unless an operator made it one.
    """

    peer: str
    client: str
    is_voter: bool
    incarnation: int
    command_version: int
    is_spare: bool = False
    zone: str = ""
    replaces: str = ""
    replaced: Replaced | None = None


Members = Mapping[str, Member]

_decoder = msgspec.msgpack.Decoder(dict[str, Member])


def encode_members(members: Members) -> bytes:
    """A member without the newer fields has the same bytes in every release: the bootstrap id is their hash."""
    rows = {name: msgspec.structs.astuple(member) for name, member in sorted(members.items())}
    return msgspec.msgpack.encode({name: row if any(row[5:]) else row[:5] for name, row in rows.items()})


def bootstrap_id(bootstrap_config: bytes) -> int:
    """A founding's number, from its first configuration: as random as the incarnations in it."""
    return int.from_bytes(hashlib.sha256(bootstrap_config).digest()[:6], "big") + 1


def decode_members(data: bytes) -> Members:
    """Raises ProtocolError."""
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ProtocolError(f"a configuration of {len(data)} bytes cannot be read: {error}") from error


class Configurations:
    """The configurations of one log, starting with the oldest that still matters.

    members: those in force; empty while this node knows of none. index: of the entry that says so; 0 for none.
        generation: grows with every change.
    """

    def __init__(self) -> None:
        self._found: list[tuple[int, Members]] = []
        self.members: Members = {}
        self.index = 0
        self.generation = 0

    def _become(self, found: list[tuple[int, Members]]) -> None:
        self._found = found
        self.index, self.members = found[-1] if found else (0, {})
        self.generation += 1

    def at(self, index: int) -> Members | None:
        """The members at that entry; None if they are not known here."""
        return next((members for at, members in reversed(self._found) if at <= index), None)

    def since(self, index: int) -> list[Members]:
        """The members at that entry and at any later one."""
        before = self.at(index)
        return ([] if before is None else [before]) + [members for at, members in self._found if at > index]

    def append(self, index: int, members: Members) -> None:
        self._become([*self._found, (index, members)])

    def truncate_from(self, index: int) -> None:
        """The log was truncated from that entry on."""
        if self.index >= index:
            self._become([found for found in self._found if found[0] < index])

    def install(self, index: int, members: Members, *, keeps_log: bool) -> None:
        """Take the configuration of a snapshot of that entry. keeps_log: keep later configurations in the log."""
        later = [found for found in self._found if found[0] > index] if keeps_log else []
        self._become([(index, members), *later])


def voters(members: Members) -> list[str]:
    return [name for name, member in members.items() if member.is_voter]


def intended_voters(members: Members) -> list[str]:
    """Those that are meant to vote: the voters that have not been replaced, and the learners that have been met."""
    return [name for name, member in members.items() if member.incarnation and not member.is_spare]


def new_member(peer: str, client: str, *, is_spare: bool = False, zone: str = "", replaces: str = "") -> Member:
    """A member that has not been met. One that replaces another is a spare until it has caught up."""
    return Member(peer, client, False, 0, 0, is_spare or bool(replaces), zone, replaces)


def with_member(members: Members, name: str, new: Member) -> Members:
    """The configuration with one more member. Raises MembershipError."""
    if name in members:
        raise MembershipError(
            f"{name} is already a member, at {members[name].peer}. To move it to another address, change the cluster "
            "files; to give it an empty disk, run `raftpay node rebuild` on it"
        )
    taken = {address: other for other, member in members.items() for address in (member.peer, member.client)}
    for address in (new.peer, new.client):
        if address in taken:
            raise MembershipError(f"{address} belongs to {taken[address]}; {name} needs addresses of its own")
    if new.replaces:
        _check_replaceable(members, new.replaces)
    elif len(members) >= VOTERS_MAX:
        raise MembershipError(f"there are {len(members)} members, and {VOTERS_MAX} is the maximum; remove one first")
    return {**members, name: new}


def _check_replaceable(members: Members, old: str) -> None:
    if old not in members:
        raise MembershipError(f"{old} is not a member; the members are {', '.join(members)}")
    for name, member in members.items():
        if member.replaces and old in (name, member.replaces):
            raise MembershipError(
                f"{name} is about to replace {member.replaces}: start it, or run `raftpay member remove {name}`"
            )


def without_member(members: Members, name: str) -> Members:
    """The configuration with one member less. Raises MembershipError."""
    if name not in members:
        raise MembershipError(f"{name} is not a member; the members are {', '.join(members)}")
    left = {other: member for other, member in members.items() if other != name}
    for other, member in left.items():
        if member.replaces == name:
            left[other] = replace(member, replaces="", is_spare=member.is_spare and members[name].is_spare)
    if (count := len({*voters(left)} & {*intended_voters(left)})) < VOTERS_MIN:
        raise MembershipError(
            f"without {name} there would be {count} voter, expected at least {VOTERS_MIN}: "
            "add another node first (`raftpay member add`)"
        )
    return left


def check_no_idle_spare(members: Members, name: str) -> None:
    """Raises MembershipError if removing this voter leaves two: a spare only ever takes the place of a member."""
    left = without_member(members, name)
    spares = [other for other, member in left.items() if member.is_spare]
    if spares and not members[name].is_spare and len(left) - len(spares) <= VOTERS_MIN:
        raise MembershipError(
            f"without {name} the next failure would stop payments, and the spare {spares[0]} would not get its vote. "
            f"Leave {name} stopped until the spare has replaced it, or run `raftpay member replace {name}`"
        )


def updated_from_hellos(members: Members, met: Mapping[str, Hello]) -> Members | None:
    """The configuration updated with what one member said of itself; None if all match.

    An incarnation other than the one that counts has forgotten that one's promises: it starts over as a learner.
    """
    for name, hello in met.items():
        member = members.get(name)
        if member is None or (member.incarnation, member.command_version) == (hello.incarnation, hello.command_version):
            continue
        is_voter = member.is_voter and member.incarnation == hello.incarnation
        changed = replace(
            member, is_voter=is_voter, incarnation=hello.incarnation, command_version=hello.command_version
        )
        return {**members, name: changed}
    return None


def with_voter(members: Members, name: str) -> Members:
    """The configuration in which a learner becomes a voter."""
    return {**members, name: replace(members[name], is_voter=True)}


def without_vote(members: Members, name: str) -> Members:
    return {**members, name: replace(members[name], is_voter=False)}


def with_replacement_begun(members: Members, *, old: str, new: str, why: Replaced | None = None) -> Members:
    """The first half of a replacement: a spare votes, and the old member is marked to lose its vote."""
    return {
        **members,
        new: replace(members[new], is_voter=True, is_spare=False, replaced=None),
        old: replace(members[old], is_spare=True, replaced=why),
    }


def initial_members(
    founders: Iterable[str], hellos: Mapping[str, Hello], clients: Mapping[str, str], spares: Container[str] = ()
) -> Members:
    """The first configuration: the founders as they described themselves."""
    return {
        name: Member(
            hellos[name].address,
            clients.get(name, ""),
            is_voter=name not in spares,
            is_spare=name in spares,
            incarnation=hellos[name].incarnation,
            command_version=hellos[name].command_version,
        )
        for name in sorted(founders)
    }


def version_of(members: Members) -> int:
    """0 while no member has been met."""
    return min((member.command_version for member in members.values() if member.incarnation), default=0)


def with_effective_version(hello: Hello, reached: int) -> Hello:
    """The hello under rule 3. reached: the newest version that the cluster has had."""
    version = min(reached, hello.known_version)
    return replace(hello, command_version=version) if version > hello.command_version else hello


def upgrade_holders(hellos: Iterable[Hello], reached: int) -> list[str]:
    return sorted(hello.sender for hello in hellos if hello.known_version > max(reached, hello.command_version))


def with_upgrade_finished(members: Members, met: Mapping[str, Hello], version: int) -> Members:
    """The configuration of rule 2. Raises MembershipError unless every member has just shown that it knows it."""
    listed = [name for name, member in members.items() if member.incarnation]
    for name in listed:
        if name not in met:
            raise MembershipError(
                f"{name} is not connected to the leader, and may have an older release: start it, or remove it from "
                "the members. Nothing was changed"
            )
        if met[name].known_version < version:
            raise MembershipError(f"{name} runs an older release: upgrade it first. Nothing was changed")
    return {**members, **{name: replace(members[name], command_version=version) for name in listed}}

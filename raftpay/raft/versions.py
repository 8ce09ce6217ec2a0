"""Holding an upgrade: the command version stays as it is, so that the nodes can go back to their old release.

The cluster's version is the lowest that its configuration lists for a member.
1. A node that holds announces the old version in its hello, which any leader, of any release, puts into the
   configuration. So one such node is enough, and it holds while it is down.
2. An operator finishes the upgrade with a configuration in which all have the new version.
3. A hold never lowers a version that the cluster has had. So it ends with rule 2, whatever the nodes go on announcing.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from raftpay.errors import MembershipError
from raftpay.raft.members import Members
from raftpay.raft.messages import Hello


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

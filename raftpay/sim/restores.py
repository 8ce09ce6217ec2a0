"""Another cluster, begun from the first one's backup as `raftpay restore` does it. Called by standby.py, trials.py."""

import random
from collections.abc import Sequence

from raftpay.raft.members import Member
from raftpay.recovery.rebuilding import Rebuilt
from raftpay.recovery.restoring import fill
from raftpay.sim.backups import Site
from raftpay.sim.clients import Program
from raftpay.sim.cluster import SimCluster
from raftpay.sim.history import History
from raftpay.sim.invariants import Invariants
from raftpay.sim.life import NEXT_COMMAND_VERSION
from raftpay.sim.network import Network
from raftpay.sim.node import World
from raftpay.sim.settings import client_address, peer_address
from raftpay.sim.talk import Talk
from raftpay.sim.told import Told


def restored_cluster(
    first: World, books: Rebuilt, names: list[str], site: Site, rng: random.Random, *, is_copy: bool = False
) -> SimCluster:
    """Its nodes are not started. Raises Rejected if there is next to nothing in the backup yet."""
    trace = first.invariants.trace
    shared = {index: entry for index, entry in first.invariants.committed.items() if index <= books.index}
    own = World(
        first.schedule,
        Network(first.schedule, random.Random(rng.getrandbits(64)), trace),
        first.sockets,
        History(trace, first.settings.replica.sizes),
        Invariants(trace, committed=shared, commit_max=books.index),
        Talk(trace),
        rng,
        names,
        first.settings,
        site,
    )
    cluster = SimCluster(own, rng)
    members = {
        name: Member(peer_address(name), client_address(name), True, rng.getrandbits(62) + 1, NEXT_COMMAND_VERSION)
        for name in names
    }
    disks = {member.name: member.disk for member in cluster.members}
    fill(disks, members, books, is_standby=site.standby is not None, is_copy=is_copy)
    for member in cluster.members:
        member.release = NEXT_COMMAND_VERSION
    return cluster


def program_for(world: World, address: str, names: Sequence[str], rng: random.Random) -> Program:
    """A process at that address, beside those of the payers, with a client for these nodes."""
    trace, nodes = world.invariants.trace, [*map(client_address, names)]
    return Program(address, nodes, rng, sockets=world.sockets, told=Told(trace), trace=trace)

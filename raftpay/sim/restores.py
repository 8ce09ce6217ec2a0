"""Another cluster, begun from the first one's backup as `raftpay restore` does it. Called by standby.py, trials.py."""

import random
from collections.abc import Sequence

from raftpay.raft.members import Member
from raftpay.recovery.rebuilding import RebuiltLedger
from raftpay.recovery.restoring import fill_disks
from raftpay.sim.backups import BackupSite
from raftpay.sim.clients import ClientProcess
from raftpay.sim.cluster import SimCluster
from raftpay.sim.history import RequestHistory
from raftpay.sim.invariants import RaftInvariants
from raftpay.sim.life import NEXT_COMMAND_VERSION
from raftpay.sim.network import Network
from raftpay.sim.node import SimWorld
from raftpay.sim.settings import client_address, peer_address
from raftpay.sim.talk import MessageChecker
from raftpay.sim.told import ClientHistory


def restored_cluster(
    first: SimWorld,
    state: RebuiltLedger,
    names: list[str],
    site: BackupSite,
    rng: random.Random,
    *,
    is_copy: bool = False,
) -> SimCluster:
    """Its nodes are not started. Raises Rejected if there is next to nothing in the backup yet."""
    trace = first.invariants.trace
    shared = {index: entry for index, entry in first.invariants.committed.items() if index <= state.index}
    own = SimWorld(
        first.schedule,
        Network(first.schedule, random.Random(rng.getrandbits(64)), trace),
        first.sockets,
        RequestHistory(trace, first.settings.replica.sizes),
        RaftInvariants(trace, committed=shared, commit_max=state.index),
        MessageChecker(trace),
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
    fill_disks(disks, members, state, is_standby=site.standby is not None, is_copy=is_copy)
    for member in cluster.members:
        member.release = NEXT_COMMAND_VERSION
    return cluster


def program_for(world: SimWorld, address: str, names: Sequence[str], rng: random.Random) -> ClientProcess:
    """A process at that address, beside those of the payers, with a client for these nodes."""
    trace, nodes = world.invariants.trace, [*map(client_address, names)]
    return ClientProcess(address, nodes, rng, sockets=world.sockets, client_history=ClientHistory(trace), trace=trace)

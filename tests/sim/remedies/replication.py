"""Removals: the log, its replication and the commit rule."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftpay.errors import DiskFullError
from raftpay.raft.elections import Elections
from raftpay.raft.following import Following, append_entries, is_conflict, is_previous
from raftpay.raft.log import RaftLog
from raftpay.raft.replication import Progress, Replication
from raftpay.raft.stock_engine import LEADER
from tests.sim.remedies.mutations import Around, Instead, Returns
from tests.sim.remedies.removal import Removal


def follow_old_leaders(is_led_by: Callable[..., bool], elections: Elections, peer: str, term: int) -> bool:
    stock = elections._stock
    return is_led_by(elections, peer, term if stock.role == LEADER else max(term, stock.term))


def count_unsynced(replication: Replication) -> int:
    matches = ((peer, progress.match_index) for peer, progress in replication.followers.items())
    return replication._membership.reached_by_majority(replication._log.journal.last_index, matches)


def count_old_replies(is_followed_by: Callable[..., bool], elections: Elections, peer: str, term: int) -> bool:
    return is_followed_by(elections, peer, max(term, elections._stock.term))


def ignore_full_disk(add: Callable[..., None], *arguments: object) -> None:
    with suppress(DiskFullError):
        add(*arguments)


REMOVALS: Final = (
    Removal(
        "follower-fsync",
        "D1",
        "a follower acknowledges what it has written and not yet fsynced",
        (Instead(Following.durable_index, lambda following: following.index),),
    ),
    Removal(
        "leader-fsync",
        "D1",
        "the leader counts itself for what it has written and not yet fsynced",
        (Instead(Replication.quorum_index, count_unsynced),),
    ),
    Removal(
        "cut-at-conflicts",
        "S1",
        "a follower cuts what a message repeats, whether or not a term differs",
        (Returns(is_conflict, True),),
        first=5,
    ),
    Removal(
        "previous-term",
        "5.3",
        "a follower appends behind an entry whose term it has not compared",
        (Instead(is_previous, lambda journal, index, _term: index <= journal.last_index),),
        first=3,
    ),
    Removal(
        "old-terms",
        "5.1",
        "a follower takes entries from the leader of an old term",
        (Around(Elections.is_led_by, follow_old_leaders),),
        first=3,
    ),
    Removal(
        "commit-verified",
        "S3",
        "a follower commits what the leader has committed, as far as its own log goes, verified or not",
        (Instead(Following.committed, lambda following, index: min(index, following._log.journal.last_index)),),
        first=3,
    ),
    Removal(
        "verify-anew",
        "S3",
        "what one leader's messages have verified counts as verified for the next leader",
        (Instead(Following._is_of, lambda following, _leader, _term: bool(following.leader)),),
        nodes=5,
        faults=("exile", "partition"),
        first=5,
    ),
    Removal(
        "reply-terms",
        "S2",
        "an acknowledgement that was given to another term counts in this one",
        (Around(Elections.is_followed_by, count_old_replies),),
        nodes=5,
        faults=("exile",),
        first=12,
    ),
    Removal(
        "refusal-steps-back",
        "S7",
        "a refusal does not move the next index back, so that the same message is sent again",
        (Instead(Progress._next_after, lambda progress, _refusal, _last_index: progress.next_index),),
        first=3,
    ),
    Removal(
        "full-disk-stops-acknowledging",
        "D10",
        "an entry for which the disk had no room counts as appended",
        (Around(RaftLog.add, ignore_full_disk, within=append_entries),),
        faults=("full",),
    ),
    Removal(
        "commit-own-term",
        "5.4.2",
        "a leader commits entries of earlier terms by counting",
        (Returns(Replication.is_of_this_term, True),),
        faults=("exile", "kill"),
    ),
    Removal(
        "commit-index-is-learnt",
        "D16",
        "after a start everything in the journal counts as committed",
        (Instead(RaftLog.getRaftCommitIndex, lambda log: max(1, log.journal.last_index)),),
        first=16,
    ),
)

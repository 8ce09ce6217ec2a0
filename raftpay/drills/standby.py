"""`raftpay drill switch` and `promote`: payments move to a standby, as planned or because the first cluster is lost."""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftpay.client import Client
from raftpay.drills.judge import judge, ledger_size
from raftpay.drills.payers import Payers
from raftpay.drills.picture.timeline import Span, gap_around
from raftpay.drills.recovering import (
    PATIENCE_S,
    account_for,
    fill,
    lose,
    nodes_of,
    pay_on,
    wait_backed_up,
    write_config,
)
from raftpay.drills.report import Course, payments
from raftpay.local.cluster import LocalCluster
from raftpay.recovery.backups import open_backups

# A standby that has followed is seldom older.
_AGE_S_MAX: Final = 2.0


def drill_switch(
    payers: Payers, standby: Mapping[str, str], course: Course, say: Callable[[str], None], certificate: Path | None
) -> None:
    """Let the standby take over while clients pay that know both clusters. standby: its client addresses, by name."""
    course.acks = payers.acks
    payers.wait_for_more(course.step)
    course.ledger = ledger_size(next(iter(standby.values())), certificate)
    course.struck_at, course.disaster = time.monotonic(), "the switch begins"
    with Client(list(standby.values()), deadline_s=PATIENCE_S, certificate=certificate) as client:
        client.take_over()
    course.moments["restored"] = course.moments["redundant"] = time.monotonic()
    course.at_risk = payments(payers, payers.open())
    payers.wait_for_more(course.step)
    gap = gap_around(payers.acks, Span(course.struck_at, time.monotonic()))
    assert gap is not None
    course.moments["first_payment"] = gap.end_s
    say(f"the standby has taken over: nobody could pay for {gap.length_s:.2f} s")
    payers.finish()
    verdict = judge(standby, payers, certificate=certificate)
    course.findings += verdict.findings
    course.lost = payments(payers, verdict.missing)


def drill_new_switch(folder: Path, course: Course, say: Callable[[str], None]) -> None:
    """The same with clusters made for the drill."""
    with _followed(folder, course) as (_, standby, payers):
        drill_switch(payers, nodes_of(standby), course, say, None)


def drill_promote(folder: Path, course: Course, say: Callable[[str], None]) -> None:
    """Lose the first cluster, and go on with the standby."""
    with _followed(folder, course) as (first, standby, payers):
        course.disaster = "the first cluster is lost"
        safe_ns = standby.wait_answer(standby.wait_leader()).ledger_time
        lose(first, first.names, payers, course)
        course.moments["decided"] = time.monotonic()
        with Client(standby.addresses, deadline_s=PATIENCE_S) as client:
            client.take_over(accepts_loss=True)
            course.moments["restored"] = time.monotonic()
            time_of_books = client.status().epoch.time
        finding = pay_on(standby, course)
        account_for(payers, standby, course, say, until_ns=max(time_of_books, safe_ns))
        course.findings.append(finding)


@contextmanager
def _followed(folder: Path, course: Course) -> Iterator[tuple[LocalCluster, LocalCluster, Payers]]:
    """A cluster, its standby, and payers who know both."""
    target = folder / "backup"
    target.mkdir()
    backups = open_backups(target.as_uri(), None)
    with LocalCluster(folder / "first", settings=f'[backup]\ntarget = "{target.as_uri()}"\n') as first:
        course.cluster_id, course.target = first.config.cluster_id, target.as_uri()
        config = write_config(folder / "standby", course, f'[standby]\nsource = "{target.as_uri()}"\n')
        with Payers([*first.addresses, *config.client_addresses]) as payers:
            course.acks = payers.acks
            payers.wait_for_more(course.step)
            history = wait_backed_up(backups, course.cluster_id, None, index=1)
            fill(backups, history.recipe(history.end), config)
            with LocalCluster(folder / "standby") as standby:
                standby.wait_ready()
                standby.wait(lambda: _is_close(standby), PATIENCE_S, "the standby does not catch up")
                yield first, standby, payers
                standby.kill_all()
        first.kill_all()


def _is_close(standby: LocalCluster) -> bool | None:
    """None if the standby is not close behind the cluster that it follows."""
    status = standby.probe(standby.wait_leader())
    following = None if status is None else status.following
    return (following is not None and time.time() - following.time / 1e9 < _AGE_S_MAX) or None

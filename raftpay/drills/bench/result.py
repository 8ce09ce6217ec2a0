"""What a bench has measured, as it is written to a file. Field names are part of its format: add new ones only."""

from typing import Final

from msgspec import Struct

from raftpay.drills.bench.record import Percentiles, TimeSlice
from raftpay.drills.picture.timeline import ChartMark

FORMAT_VERSION: Final = 1


class NodeUse(Struct, frozen=True):
    """What a node has used during a load, warm-up included. For the fields see UsageInfo."""

    name: str
    is_leader: bool
    processor_s: float
    sent_bytes: int
    written_bytes: int


class LoadResult(Struct, frozen=True, kw_only=True):
    """One load. done: transfers made, accounts read or wallet requests; done_in_all: with the warm-up, as `nodes`.

    load, title, payers, batch: as in Load. wanted_per_s: the rate that was asked for, or None.
    errors, wrong_results, unanswered: as in Record.
    nodes: those that ran all the time and say what they use.
    client_processor_s: of the bench itself, without the warm-up's preparations. leaders: changes of leadership.
    slice_s, slices: what was answered when, from the end of the warm-up.
    """

    load: str
    title: str
    payers: int
    batch: int
    wanted_per_s: float | None
    began_at: str
    seconds: float
    done: int
    done_in_all: int
    done_per_s: float
    latency_ms: Percentiles
    errors: dict[str, int]
    unanswered: int
    nodes: list[NodeUse]
    client_processor_s: float
    leaders: list[ChartMark]
    slice_s: float
    slices: list[TimeSlice]
    wrong_results: dict[str, int] = {}


class BenchResult(Struct, frozen=True, kw_only=True):
    """A whole bench. members: how many nodes the cluster has. left: transfers that it has added to the books.

    is_settled: the balances are back at zero; if not, the next bench does that. is_stopped: it was interrupted.
    """

    cluster_id: str
    version: str
    members: int
    accounts: int
    runs: list[LoadResult]
    left: int
    is_settled: bool
    is_stopped: bool
    format_version: int = FORMAT_VERSION

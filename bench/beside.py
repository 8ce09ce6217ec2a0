"""Small requests and full batches at the same time: does either hold up the other?"""

from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Final

from bench.cluster import ACCOUNTS, is_client_compiled, use_uncompiled_client
from raftpay_lab.bench.loads import LOADS, PAYERS, BenchPayers, Load
from raftpay_lab.bench.results import CallRecorder
from raftpay_lab.drills.load import LoadTarget, run_load

# The small ones, with their calls per second.
BESIDE: Final = {
    "single-beside-bulk": (Load("paced", "100 single payments a second", payers=PAYERS, is_apart=True), 100),
    "connections-beside-bulk": (LOADS["connections"], None),
}


def measure_beside(
    place: LoadTarget, name: str, bulk: Load, *, seconds: float, made_before: int
) -> tuple[CallRecorder, CallRecorder]:
    """What became of the small requests, and of the bulk."""
    context = get_context("spawn")
    pipe, other_end = context.Pipe()
    arguments = (place, name, seconds, other_end, is_client_compiled())
    process = context.Process(target=_pay_when_told, args=arguments, daemon=True)
    process.start()
    other_end.close()
    pipe.recv()
    payers = BenchPayers(place, bulk, ACCOUNTS, seconds=seconds, made_before=made_before)
    pipe.send("begin")
    large, small = run_load(payers.run()), pipe.recv()
    process.join()
    return small, large


def _pay_when_told(place: LoadTarget, name: str, seconds: float, pipe: Connection, is_compiled: bool) -> None:
    """In a process of its own: a client that encodes large batches would delay these calls."""
    if not is_compiled:
        use_uncompiled_client()
    load, calls_per_s = BESIDE[name]
    pipe.send("ready")
    pipe.recv()
    payers = BenchPayers(place, load, ACCOUNTS, seconds=seconds, calls_per_s=calls_per_s)
    pipe.send(run_load(payers.run(), is_paced=calls_per_s is not None))

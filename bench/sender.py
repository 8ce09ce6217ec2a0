"""A cluster and its client in a process of their own, for bench.shapes. `python sender.py FOLDER`, with any release.

It reads pickled turns from stdin, sends their calls, and writes what that took to stdout. The calls arrive ready-made,
so making them is never measured. Uses only what every release since 0.2 has, and nothing else from bench/.
"""

import asyncio
import gc
import pickle
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import uvloop

import raftpay
from raftpay import Account, AsyncClient, Transfer, TransferFlag, native
from raftpay.ops.local import LocalCluster

DEADLINE_S: Final = 120.0
# Nodes that together use less of a core have finished sealing and taking snapshots.
QUIET_SHARE: Final = 0.15
QUIET_EVERY_S: Final = 0.1
QUIET_S_MAX: Final = 10.0


def decoded(encoded: bytes) -> list[list[Transfer]]:
    """With flags as programs pass them: as members of the enum."""
    calls = msgspec.msgpack.decode(encoded, type=list[list[Transfer]])
    members = [TransferFlag(number) for number in range(sum(TransferFlag) + 1)]
    for call in calls:
        for transfer in call:
            if transfer.flags:
                msgspec.structs.force_setattr(transfer, "flags", members[transfer.flags])
    return calls


def as_transactions(call: list[Transfer], legs: int) -> list["raftpay.Transaction"]:
    """Each has the id of its first transfer, and names its legs itself."""
    unnamed = [msgspec.structs.replace(transfer, id="", flags=0) for transfer in call]
    return [raftpay.Transaction(call[first].id, unnamed[first : first + legs]) for first in range(0, len(call), legs)]


def disk_bytes(cluster: LocalCluster, folder: Path) -> tuple[int, int]:
    """How much all nodes have written so far, and the size of their sealed history with its index."""
    usages = [cluster.wait_answer(name).usage for name in cluster.names]
    kept = [path for name in ("archive", "index") for path in folder.glob(f"**/{name}/**/*") if path.is_file()]
    return sum(usage.written_bytes for usage in usages if usage is not None), sum(path.stat().st_size for path in kept)


def nodes_s(cluster: LocalCluster) -> float:
    usages = [cluster.wait_answer(name).usage for name in cluster.names]
    return sum(usage.processor_s for usage in usages if usage is not None)


def wait_quiet(cluster: LocalCluster) -> float:
    """Returns the processor time of all nodes by then."""
    used_s, ends_s = nodes_s(cluster), time.monotonic() + QUIET_S_MAX
    while True:
        time.sleep(QUIET_EVERY_S)
        before_s, used_s = used_s, nodes_s(cluster)
        if used_s - before_s < QUIET_SHARE * QUIET_EVERY_S or time.monotonic() > ends_s:
            return used_s


async def send(addresses: list[str], calls: list[list[Any]], tasks: int, untimed: int) -> tuple[float, bytes]:
    """Returns the seconds that the calls after the first `untimed` took, and the result numbers of all.

    calls: each has transfers, or transactions.
    """
    numbers = [b""] * len(calls)

    async def pay(places: Iterator[int]) -> None:
        for place in places:
            create = client.create_transfers if isinstance(calls[place][0], Transfer) else client.create_transactions
            numbers[place] = (await create(calls[place])).numbers

    async with AsyncClient(addresses, deadline_s=DEADLINE_S, silence_s_max=DEADLINE_S) as client:
        for places in (iter(range(untimed)), iter(range(untimed, len(calls)))):
            began_s = time.perf_counter()
            await asyncio.gather(*(pay(places) for _ in range(tasks)))
        return time.perf_counter() - began_s, b"".join(numbers)


async def open_accounts(addresses: list[str], encoded: bytes) -> None:
    async with AsyncClient(addresses, deadline_s=DEADLINE_S) as client:
        assert await client.create_accounts(msgspec.msgpack.decode(encoded, type=list[Account]))


def reply(value: object) -> None:
    pickle.dump(value, sys.stdout.buffer)
    sys.stdout.buffer.flush()


def main() -> None:
    with LocalCluster(sys.argv[1]) as cluster:
        cluster.wait_ready(timeout_s=DEADLINE_S)
        uvloop.run(open_accounts(cluster.addresses, pickle.load(sys.stdin.buffer)))
        reply((Path(raftpay.__file__).parents[1], native.IS_COMPILED))
        while turn := pickle.load(sys.stdin.buffer):
            if turn == "disk":
                reply(disk_bytes(cluster, Path(sys.argv[1])))
                continue
            encoded, tasks, untimed, rest_s, legs = turn
            calls: list[list[Any]] = [as_transactions(call, legs) if legs else call for call in decoded(encoded)]
            gc.collect()
            gc.freeze()
            before_s, own_s = nodes_s(cluster), time.process_time()
            seconds, numbers = uvloop.run(send(cluster.addresses, calls, tasks, untimed))
            own_s = time.process_time() - own_s
            del calls
            numbers = bytes(number for number in numbers for _ in range(legs)) if legs else numbers
            time.sleep(rest_s)
            used_s = wait_quiet(cluster) - before_s
            reply((seconds, used_s, own_s, numbers, cluster.wait_answer(cluster.wait_leader()).pendings))


if __name__ == "__main__":
    main()

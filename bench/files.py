"""`python -m bench.files`: what it costs to pay a file, and to refuse a hostile one. Exits with 1 if a goal is missed.

Every figure is of a whole `raftpay pay` with its worker. Times are compared as CPU time, measured in turns, which a
busy machine disturbs least.
"""

import argparse
import itertools
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from raftpay import Account, Client
from raftpay.local.cluster import LocalCluster

ACCOUNTS: Final = 1000
CAP_BYTES: Final = 500 * 10**6
HEADER: Final = "debit_account,credit_account,amount,currency,reference\n"
DOCUMENT: Final = '<Document xmlns="urn:iso:std:iso:20022:tech:xsd:pain.001.001.09"><CstmrCdtTrfInitn>'


class Cost(NamedTuple):
    processor_s: float
    seconds: float
    memory_mb: float


def _payments(name: str, count: int) -> Iterator[tuple[str, str, str]]:
    """Each name has its own amounts, or `pay` would take one file for a copy of another."""
    draw = random.Random(name).randrange
    return ((f"a{n % ACCOUNTS}", f"{draw(1, 998)}.{draw(100):02}", f"Invoice {name} {n}") for n in range(count))


def table(name: str, count: int) -> Iterator[str]:
    yield HEADER
    yield from (f"firm,{payee},{amount},EUR,{text}\n" for payee, amount, text in _payments(name, count))


def message(name: str, count: int) -> Iterator[str]:
    yield (
        f"{DOCUMENT}<GrpHdr><MsgId>{name}</MsgId><CreDtTm>2026-01-01T00:00:00</CreDtTm><NbOfTxs>{count}</NbOfTxs>"
        "<InitgPty><Nm>Firm</Nm></InitgPty></GrpHdr><PmtInf><PmtInfId>1</PmtInfId><PmtMtd>TRF</PmtMtd><ReqdExctnDt>"
        "<Dt>2026-01-01</Dt></ReqdExctnDt><Dbtr><Nm>Firm</Nm></Dbtr><DbtrAcct><Id><Othr><Id>firm</Id></Othr></Id>"
        "</DbtrAcct><DbtrAgt><FinInstnId/></DbtrAgt>"
    )
    for number, (payee, amount, text) in enumerate(_payments(name, count)):
        yield (
            f'<CdtTrfTxInf><PmtId><EndToEndId>{number}</EndToEndId></PmtId><Amt><InstdAmt Ccy="EUR">{amount}</InstdAmt>'
            f"</Amt><Cdtr><Nm>{payee}</Nm></Cdtr><CdtrAcct><Id><Othr><Id>{payee}</Id></Othr></Id></CdtrAcct>"
            f"<RmtInf><Ustrd>{text}</Ustrd></RmtInf></CdtTrfTxInf>\n"
        )
    yield "</PmtInf></CstmrCdtTrfInitn></Document>\n"


def hostile() -> dict[str, Iterable[str]]:
    entities = "".join(f'<!ENTITY e{n + 1} "{f"&e{n};" * 10}">' for n in range(10))
    return {
        "an entity bomb": [f'<?xml version="1.0"?><!DOCTYPE d [<!ENTITY e0 "x">{entities}]>{DOCUMENT}&e10;'],
        "a gigabyte of blanks in CSV": itertools.chain([HEADER], itertools.repeat(" " * 10**6, 1000)),
        "a gigabyte of blanks in XML": itertools.chain([DOCUMENT], itertools.repeat(" \n" * 500_000, 1000)),
        "a line of 10 MB": [HEADER, "," * 10**7, "\n"],
    }


def pay(addresses: Sequence[str], path: Path, text: Iterable[str], *, is_hostile: bool = False) -> Cost:
    with path.open("w") as file:
        file.writelines(text)
    cap: Callable[[], None] | None = None
    if is_hostile:
        cap = lambda: resource.setrlimit(resource.RLIMIT_AS, (CAP_BYTES, CAP_BYTES))  # noqa: E731 - one of two values
    words = [sys.executable, "-m", "raftpay_cli", *(f"--address={each}" for each in addresses)]
    words += ["pay", path.name, "--patience", "600"]
    began = time.monotonic()
    with tempfile.TemporaryFile("w+") as said:
        process = subprocess.Popen(words, cwd=path.parent, stdout=said, stderr=said, preexec_fn=cap)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode != (2 if is_hostile else 0):
            said.seek(0)
            raise SystemExit(f"{path.name}: exit code {process.returncode}: {said.read()[-2000:]}")
    path.unlink()
    return Cost(usage.ru_utime + usage.ru_stime, time.monotonic() - began, usage.ru_maxrss / 1024)


def measure(folder: Path, addresses: Sequence[str], count: int, turns: int) -> Iterator[tuple[str, float, float]]:
    """Each figure, with the most that it may be."""
    kinds = {"csv": table, "pain.001": message}
    costs: dict[str, list[Cost]] = {name: [] for name in kinds}
    # The first turn compiles the source, and does not count.
    for turn, (name, write) in itertools.product(range(turns + 1), kinds.items()):
        cost = pay(addresses, folder / f"{name}-{turn}", write(f"{name}-{turn}", count if turn else 10))
        costs[name] += [cost] if turn else []
    usual = {name: Cost(*map(median, zip(*each, strict=True))) for name, each in costs.items()}
    for name, cost in usual.items():
        print(f"{count:,} from {name}: {cost.processor_s:.2f} s of CPU, {cost.seconds:.1f} s, {cost.memory_mb:.0f} MB")
    yield "CPU time, pain.001 to CSV", usual["pain.001"].processor_s / usual["csv"].processor_s, 3
    for name, text in hostile().items():
        yield (f"CPU seconds to refuse {name}", pay(addresses, folder / "x", text, is_hostile=True).processor_s, 5)
    for name in ("csv", "pain.001"):
        large = pay(addresses, folder / f"large-{name}", kinds[name](f"large-{name}", 10 * count))
        yield f"memory of {name}, {10 * count:,} to {count:,}", large.memory_mb / usual[name].memory_mb, 1.5


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--payments", type=int, default=100_000)
    parser.add_argument("--turns", type=int, default=7)
    given, is_missed = parser.parse_args(), False
    with (
        tempfile.TemporaryDirectory(dir=".") as name,
        LocalCluster(Path(name, "cluster").resolve()) as cluster,
    ):
        cluster.wait_ready()
        with Client(cluster.addresses) as client:
            client.create_accounts([Account(each, "EUR") for each in ("firm", *(f"a{n}" for n in range(ACCOUNTS)))])
        for what, found, most in measure(Path(name).resolve(), cluster.addresses, given.payments, given.turns):
            print(f"{what}: {found:.2f} (at most {most}){' MISSED' if found > most else ''}", flush=True)
            is_missed |= found > most
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(main())

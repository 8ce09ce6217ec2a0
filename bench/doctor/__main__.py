"""`python -m bench.doctor`: records runs, fits the models, compares them on the held-out runs, and ships the winner.

Needs Linux, root, a C compiler and iproute2. Runs that are in the folder already are kept, so with all of them there it
only trains and compares again. `--calm MINUTES` runs the calm hour instead, and exits with 1 on a finding or handover.
"""

import argparse
import multiprocessing
import sys
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import msgspec

import raftpay.health
from bench.doctor.calm import record_calm, unasked_handovers
from bench.doctor.runs import load_run, record_run
from bench.doctor.scoring import score, table


def _apart(job: Callable[[], None]) -> None:
    process = multiprocessing.get_context("spawn").Process(target=job)
    process.start()
    process.join()
    if process.exitcode:
        raise SystemExit(f"a run failed with exit code {process.exitcode}; run this again to repeat it")


def _calm(path: Path, minutes: float) -> int:
    _apart(partial(record_calm, path, minutes))
    run = load_run(path)
    handovers, events = unasked_handovers(run), Counter(event.what for event in run.events)
    print(f"{len(run.seconds) / 60:.1f} minutes, {run.examinations:,} examinations, events: {dict(events)}")
    print(f"findings: {len(run.findings)}, changes of leader that no restart explains: {len(handovers)}")
    for time_s, finding in run.findings:
        print(f"after {time_s - run.seconds[0]:.0f} s: {finding.title}. {finding.evidence}")
    return int(bool(run.findings or handovers))


def _compare(training: list[Path], held_out: list[Path], table_path: Path) -> None:
    # The processes that record import this module again, and need no scikit-learn.
    from bench.doctor.training import candidates, rows_of  # noqa: PLC0415

    taught, tested = list(map(load_run, training)), list(map(load_run, held_out))
    models = candidates([row for run in taught for row in rows_of(run)])
    scores = {name: score(tested, model) for name, model in models.items()}
    winner = min(scores, key=lambda name: scores[name].mistakes)
    model = msgspec.json.format(msgspec.json.encode(models[winner]), indent=1)
    Path(raftpay.health.__file__).with_name("model.json").write_bytes(model + b"\n")
    lines = [
        f"{name}: {len(runs)} runs, {sum(len(run.seconds) for run in runs) / 60:.0f} minutes, "
        f"{sum(bool(event.node) for run in runs for event in run.events)} faults of one node, "
        f"{sum(bool(event.cause) and not event.node for run in runs for event in run.events)} of all nodes alike, "
        f"{sum(event.cause is None for run in runs for event in run.events)} harmless events.  "
        for name, runs in (("Training", taught), ("Held out", tested))
    ]
    table_path.write_text("\n".join([*lines, "", *table(scores, winner), ""]))
    print(table_path.read_text())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.doctor", description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("bench-out/doctor"), help="the folder of the runs")
    parser.add_argument("--training", type=int, default=15, metavar="RUNS", help="of 7 minutes each")
    parser.add_argument("--held-out", type=int, default=9, metavar="RUNS", help="of 9 minutes each")
    parser.add_argument("--jobs", type=int, default=3, help="clusters side by side")
    parser.add_argument("--calm", type=float, metavar="MINUTES")
    asked = parser.parse_args()
    asked.out.mkdir(parents=True, exist_ok=True)
    if asked.calm is not None:
        return _calm(asked.out / "calm.run", asked.calm)
    training = [asked.out / f"training-{number}.run" for number in range(asked.training)]
    held_out = [asked.out / f"held-out-{number}.run" for number in range(asked.held_out)]
    jobs = [
        partial(record_run, path, number, is_held_out=paths is held_out)
        for paths in (training, held_out)
        for number, path in enumerate(paths)
        if not path.exists()
    ]
    with ThreadPoolExecutor(asked.jobs) as pool:
        list(pool.map(_apart, jobs))
    if training and held_out:
        _compare(training, held_out, asked.out / "table.md")
    return 0


if __name__ == "__main__":
    sys.exit(main())

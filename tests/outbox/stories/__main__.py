"""`python -m tests.outbox.stories COUNT`: plays fresh stories with the outbox and its model, and compares them."""

import argparse
import gc
import logging
import secrets
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

from raftpay.local.cluster import LocalCluster
from tests.outbox.application import ADAPTERS
from tests.outbox.postgres import new_database, running_postgres
from tests.outbox.stories.judge import faults_of
from tests.outbox.stories.losses import loss_faults_of
from tests.outbox.stories.stages import LocalStage, RealStage

# A story with asyncio takes twice as long, and the same code runs its statements as in a blocking one.
ROTATION = ("blocking", "django", "async", "blocking", "django", "django")


def main(options, stack):
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    if options.real:
        postgres = stack.enter_context(running_postgres("fsync = off"))
        cluster = stack.enter_context(LocalCluster(folder / "cluster"))
        cluster.wait_ready()
    stages = {}
    for adapter in ADAPTERS:
        (own := folder / adapter).mkdir()
        if options.real:
            stage = RealStage(adapter, own, new_database(postgres), cluster.addresses)
        else:
            stage = LocalStage(adapter, own)
        stages[adapter] = stack.enter_context(closing(stage))
    if options.losses:
        logging.disable()
    gc.freeze()
    failed_count, seen = 0, Counter()
    for seed in range(options.seed, options.seed + options.count):
        adapter = ROTATION[seed % len(ROTATION)]
        if options.losses and seed % 11:
            adapter = "bare"  # The rules for losses are the same for every ORM.
        repeat = (
            f"python -m tests.outbox.stories 1 --seed {seed}{' --real' * options.real}{' --losses' * options.losses}"
        )
        try:
            faults = loss_faults_of(seed, adapter, folder, seen) if options.losses else faults_of(seed, stages[adapter])
        except Exception as error:
            error.add_note(repeat)
            raise
        if faults:
            failed_count += 1
            print(f"{repeat}  # {adapter}", *faults, sep="\n    ", flush=True)
    print(f"{options.count - failed_count} of {options.count} stories from seed {options.seed} agree with the model.")
    for situation, count in sorted(seen.items()):
        print(f"{count:8,} times: {situation}")
    return failed_count


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="the first seed")
    parser.add_argument("--losses", action="store_true", help="lose payments, and take `reconcile` as the model")
    parser.add_argument("--real", action="store_true", help="use PostgreSQL, three nodes and real processes")
    with ExitStack() as resources:
        sys.exit(bool(main(parser.parse_args(), resources)))

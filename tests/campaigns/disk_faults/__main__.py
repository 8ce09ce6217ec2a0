"""Tries the whole table of disk faults in the simulator: `python -m tests.campaigns.disk_faults`."""

import argparse
import gc
import multiprocessing
import sys
from collections import Counter

import click

from raftpay_lab.sim.trace import ViolationError
from tests.campaigns.disk_faults import rollbacks, simulated

TABLES = {simulated.Case: simulated, rollbacks.Case: rollbacks}


def outcome_of(case):
    try:
        return TABLES[type(case)].try_case(case)
    except (ViolationError, Exception) as error:  # noqa: BLE001  Any exception is a finding.
        return repr(error)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 5])
    parser.add_argument("--only", default="", metavar="TEXT", help="only the cases whose description contains this")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="only every Nth case")
    parser.add_argument("--jobs", type=int)
    parser.add_argument("--verbose", action="store_true", help="also print the cases that need an operator")
    options = parser.parse_args()
    cases = [case for table in TABLES.values() for nodes in options.nodes for case in table.cases(nodes)]
    chosen = [case for case in cases if options.only in str(case)][:: options.every]
    counts = Counter()
    gc.freeze()
    with multiprocessing.get_context("fork").Pool(options.jobs, maxtasksperchild=20) as pool:
        for case, outcome in zip(chosen, pool.imap(outcome_of, chosen, 20), strict=True):
            has_failed = isinstance(outcome, str)
            counts["failed" if has_failed else outcome] += 1
            if has_failed or (options.verbose and outcome.name != "HEALED"):
                click.echo(f"{case}: {outcome}")
    for outcome in (*simulated.Outcome, *rollbacks.Outcome):
        click.echo(f"{counts[outcome]:7,} {outcome.value}")
    click.echo(f"{len(chosen):,} cases, {counts['failed']:,} failed")
    return 1 if counts["failed"] or not chosen else 0


if __name__ == "__main__":
    sys.exit(main())

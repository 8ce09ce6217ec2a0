"""`python -m tests.campaigns.mutations [NAME ...]`: the simulator against the engine with one safeguard taken out.

Prints how many seeds it takes until a promise is broken, and which; then the safeguards whose lack no fault shows. It
exits with 1 if a mutant survives, or if a seed of the control fails.
"""

import argparse
import sys

from tests.campaigns.mutations.catalogue import MUTANTS, UNDETECTABLE
from tests.campaigns.mutations.mutant import Mutant
from tests.campaigns.mutations.search import Found, control, search


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.mutations", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="of mutants, or ids of defects (all of them)")
    parser.add_argument("--seeds", type=int, default=2000, help="so many at most for each (2000)")
    parser.add_argument("--first-seed", type=int, default=0, help="where they begin (0)")
    parser.add_argument("--nodes", type=int, choices=(3, 5), help="as each mutant needs: 3 for most")
    parser.add_argument("--control", type=int, default=100, help="seeds with all safeguards in place (100)")
    parser.add_argument("--list", action="store_true", help="print what there is, and run nothing")
    arguments = parser.parse_args()
    known = {name for mutant in MUTANTS for name in _names(mutant)}
    if unknown := sorted(set(arguments.names) - known):
        parser.error(f"nothing is called {unknown[0]!r}: --list shows what there is")
    wanted = [mutant for mutant in MUTANTS if not arguments.names or {*arguments.names} & _names(mutant)]
    if arguments.list:
        for mutant in wanted:
            print(f"{mutant.name:30} {mutant.defects:10} {mutant.taken_out}")
        return 0
    print("| name | defect | what is taken out | nodes | seeds | what failed | CPU s |")
    print("| --- | --- | --- | --- | --- | --- | --- |", flush=True)
    has_control_failed = _run_control(wanted, arguments)
    caught = sum(_is_caught(mutant, arguments) for mutant in wanted)
    if not arguments.names:
        print("\n| defect | safeguard out of reach | why | held by |\n| --- | --- | --- | --- |")
        for beyond in UNDETECTABLE:
            held_by = "<br>".join(f"`{name}`" for name in beyond.held_by)
            print(f"| {beyond.defects} | {beyond.safeguard} | {beyond.reason} | {held_by} |")
    print(f"\n{caught} of {len(wanted)} mutants caught")
    return int(has_control_failed or caught < len(wanted))


def _names(mutant: Mutant) -> set[str]:
    return {mutant.name, *mutant.defects.split(", ")}


def _run_control(wanted: list[Mutant], arguments: argparse.Namespace) -> bool:
    """Return whether a seed fails with all safeguards in place."""
    failed = 0
    for nodes in sorted({arguments.nodes or mutant.nodes for mutant in wanted} if arguments.control else ()):
        found = control(nodes, arguments.first_seed, arguments.control)
        print(_row(None, found), flush=True)
        failed += found.whole_fails
    return failed > 0


def _is_caught(mutant: Mutant, arguments: argparse.Namespace) -> bool:
    first = arguments.first_seed or mutant.first
    found = search(mutant, nodes=arguments.nodes or mutant.nodes, first=first, seeds=arguments.seeds)
    print(_row(mutant, found), flush=True)
    return bool(found.violation)


def _row(mutant: Mutant | None, found: Found) -> str:
    """removal: None for the control."""
    seeds = str(found.seeds) if found.violation else f"none in {found.seeds}"
    if mutant is not None and mutant.faults:
        seeds += f" of `--faults {','.join(mutant.faults)}`"
    if mutant is not None and mutant.first:
        seeds += f" from `--seed {mutant.first}` on"
    if found.whole_fails:
        seeds += f" ({found.whole_fails} of them fail with all safeguards too)"
    cells = ["", "", "nothing: the control"]
    if mutant is not None:
        cells = [f"`{mutant.name}`", mutant.defects, mutant.taken_out]
    return f"| {' | '.join(cells)} | {found.nodes} | {seeds} | {found.describe()} | {found.cpu_s:.0f} |"


if __name__ == "__main__":
    sys.exit(main())

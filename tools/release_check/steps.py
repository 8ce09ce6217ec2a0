"""What a release must pass, and the rows of its table. All of it takes six to seven hours on two cores."""

from raftpay_lab.drills.faults import KINDS
from tools.release_check import counts
from tools.release_check.counts import lines, totals
from tools.release_check.runner import Step
from tools.release_check.table import Row

PYTHON = ".venv/bin/python"
RAFTPAY = ".venv/bin/raftpay"
BRANCHES = f"{PYTHON} -m tools.branches"
# The tiers have the other disasters. `make drill-system` adds two that need no operator.
DISASTERS = ("switch", "mistake", "quorum", "relay", "return")


def tier(name: str, target: str, minutes: float) -> Step:
    return Step(name, f"{BRANCHES} run make {target}", minutes, counts.of_pytest, cores=2, after=("probes",))


def simulator(name: str, options: str, minutes: float) -> Step:
    command = f"{BRANCHES} run {RAFTPAY} sim --for {60 * minutes:g} --jobs 1 --json {options}"
    return Step(name, command.strip(), minutes, counts.of_simulator, after=("probes",))


# The long one has `make check-takeover-model`.
TIERS = [
    tier("fast", "test", 2),
    # The probes of a typed module are only in its bytecode.
    tier("uncompiled", "test RAFTPAY_PURE=1", 4),
    tier("medium", "test-medium", 15),
    tier("long", "test-long", 80),
]
SIMULATOR = [
    simulator("sim", "", 3),
    simulator("sim-synchronous", "--synchronous", 2),
    simulator("sim-five", "--nodes 5", 1.5),
    simulator("sim-fleet", "--fleet", 1.5),
    simulator("sim-damage", "--faults damage", 1),
]
# A shorter `make faults`, and the upgrades.
FAILPOINTS = Step("failpoints", f"{PYTHON} -m tests.campaigns.failpoints", 30, totals(kills=r"^(\d+) steps, "))
FAULTS = [
    Step("upgrades", f"{PYTHON} -m tests.campaigns.releases.upgrade_under_faults --minutes 2", 5, counts.of_upgrades),
    Step(
        "recoveries",
        f"{PYTHON} -m tests.campaigns.failpoints.recoveries --every 5",
        6,
        totals(kills=r": killed at (\d+) steps"),
    ),
    # Without root it would leave out some kinds, unless they are named.
    Step("faults", f"{RAFTPAY} drill faults --minutes 3 --kinds {','.join(KINDS)} --json", 4, counts.of_fault_drill),
    Step("changes", f"{PYTHON} -m tests.campaigns.faults.changes", 2, totals(faults=r" events over (\d+) kills")),
    Step("upkeep", f"{PYTHON} -m tests.campaigns.faults.upkeep", 2, totals(payments=r"^([\d,]+) acknowledged, lost 0")),
]
# What no tier runs is most likely to fail, so it comes first.
# The steps for one core stand together. The searches with fresh inputs run beside the longest, so that they fail early.
# The others follow with the longest first, so that neither core waits for long.
STEPS = [
    # The collection also compiles the bytecode that every worker and node would otherwise compile at once.
    Step("probes", f"{BRANCHES} prepare && {BRANCHES} run {PYTHON} -m pytest --collect-only -qq", 2, cores=2),
    Step("fuzz-http", "make fuzz-http", 10, counts.of_pytest, cores=2),
    Step(
        "endurance",
        "make endurance",
        28,
        totals(transfers=r"([\d,]+) transfers, ", callers=r"([\d,]+) callers", leaders=r"(\d+) changes of leader"),
        cores=2,
    ),
    # All three tiers would take over three hours more.
    Step("versions", "make test-versions ARGS='--tier fast'", 20, totals(tests=r"^=+ .*?(\d+) passed"), cores=2),
    FAILPOINTS,
    *SIMULATOR,
    Step(
        "disk-faults",
        f"{PYTHON} -m tests.campaigns.disk_faults --jobs 1",
        140,
        totals(cases=r"^([\d,]+) cases, 0 failed$"),
    ),
    Step("judge", "make test-payment-stories SOAK_SECONDS=30", 5, totals(stories=r"^(\d+) stories, all just")),
    Step("outbox", f"{PYTHON} -m tests.outbox.crashes 1200", 23, totals(done=r"'done': (\d+)")),
    Step("outbox-model", f"{PYTHON} -m tests.outbox.stories 2000", 8, totals(stories=r"^(\d+) of \d+ stories")),
    Step("fuzz", "make fuzz INPUTS=2000000", 4, totals(inputs=r"([\d,]+) inputs, [\d.]+ ms at most")),
    Step(
        "mutants",
        f"{PYTHON} -m tests.campaigns.mutations --control 0 --seeds 100",
        15,
        totals(caught=r"^(\d+) of \d+ mutants caught$", mutants=r"^\d+ of (\d+) mutants caught$"),
    ),
    Step(
        "drawn-mutants",
        "make mutants",
        60,
        totals(
            drawn=r"^\d+ of (\d+) killed after the fast tier",
            fast=r"^(\d+) of \d+ killed after the fast tier",
            medium=r"^(\d+) of \d+ killed after the medium tier",
        ),
    ),
    Step("sanitize", "make sanitize", 15, counts.of_sanitizer),
    Step("dist", "make dist", 10, lines("wheels", r"^dist/.*\.whl$", 1)),
    *FAULTS,
    Step(
        "drills",
        f"make drill-system DISASTERS='{' '.join(DISASTERS)}' SEEDS=",
        7,
        lines("drills", r"^The drill passed\.", len(DISASTERS) + 2),
    ),
    Step("zones", f"{RAFTPAY} drill zones", 4, lines("drills", r"^The drill passed\.", 1)),
    Step("deploy", "make check-deploy", 1),
    Step("upstream-bugs", "make upstream-bugs", 2, counts.of_pytest),
    Step("check", "make check", 2, totals(files=r"^Success: no issues found in (\d+) source files")),
    *TIERS,
    Step(
        "coverage",
        f"{BRANCHES} report --at-least 95",
        0.2,
        counts.of_coverage,
        after=tuple(step.name for step in (*TIERS, *SIMULATOR)),
    ),
]


def names(steps: list[Step]) -> tuple[str, ...]:
    return tuple(step.name for step in steps)


ROWS = [
    Row("format, lint, types, `deploy/`", ("check", "deploy"), "{files:,} typed files"),
    Row("tests", (*names(TIERS), "upstream-bugs"), "{tests:,} passed, {skipped:,} skipped"),
    Row("branch coverage", ("probes", "coverage"), "{percent} %: {reached:,} of {branches:,} branches"),
    Row("simulator", names(SIMULATOR), "{seeds:,} fresh seeds, {hours:.1f} simulated hours"),
    Row("faults of one disk", ("disk-faults",), "{cases:,} cases"),
    Row("removed safeguards", ("mutants",), "{caught} of {mutants} caught"),
    Row("drawn mutants", ("drawn-mutants",), "{fast} of {drawn} killed by the fast tier, {medium} with the medium one"),
    Row(
        "real processes",
        names([FAILPOINTS, *FAULTS]),
        "{faults:,} faults, {kills:,} kills at disk changes, {upgrades:,} upgrades, {calls:,} linearizable calls",
    ),
    Row("system drills", ("drills", "zones"), "{drills} drills"),
    Row("endurance", ("endurance",), "{transfers:,} transfers, {callers:,} callers, {leaders} changes of leader"),
    Row("fuzzers", ("fuzz", "fuzz-http"), "{inputs:,} inputs, {tests:,} tests of the HTTP API"),
    Row("sanitizers", ("sanitize",), "{tests:,} tests, {transfers:,} transfers"),
    Row("payment files", ("judge",), "{stories:,} stories"),
    Row("the outbox under crashes", ("outbox",), "{done:,} requests done"),
    Row("the outbox and its model", ("outbox-model",), "{stories:,} stories"),
    Row("other versions", ("versions",), "{tests:,} tests with the lowest and newest dependencies"),
    Row("packages", ("dist",), "the sdist and {wheels} wheel"),
]

"""The release check's logic, with steps that take no time."""

import re
import subprocess
from pathlib import Path

import pytest

from tools.release_check.counts import totals
from tools.release_check.runner import Results, Step, clean_commit, run
from tools.release_check.steps import ROWS, STEPS
from tools.release_check.table import Row, table

SEEDS = totals(seeds=r"^(\d+) seeds")


class Clone:
    def __init__(self, folder: Path) -> None:
        self.root = folder / "clone"
        self._out = folder / "out"
        self.root.mkdir()
        self.shell("git init --quiet && echo 1 > code.py")
        self.commit()

    def shell(self, command):
        subprocess.run(command, shell=True, cwd=self.root, check=True)

    def commit(self):
        self.shell("git add code.py && git -c user.name=test -c user.email=test@example.com commit --quiet -m code")

    def check(self, steps, *chosen):
        """Returns the names of the steps that were started."""
        said = []
        self.results = Results(self._out, clean_commit(self.root))
        run(steps, chosen, self.root, self.results, said.append)
        return [line.partition(":")[0] for line in said if ": started" in line]

    def row(self, *names):
        return table([Row("row", names, "{seeds} seeds")], self.results).splitlines()[-1]


@pytest.fixture
def clone(processes, tmp_path):
    return Clone(tmp_path)


def test_a_row_sums_the_counts_of_its_steps_and_their_logs_are_kept(clone):
    clone.check([Step("a", "echo 3 seeds", 1, SEEDS), Step("b", "echo 4 seeds >&2", 1, SEEDS)])

    assert clone.row("a", "b") == "| row | passed | 7 seeds | 0 |"
    assert clone.results.log("b").read_text() == "4 seeds\n"


@pytest.mark.parametrize(
    ("step", "verdict"),
    [
        (Step("b", "echo 4 seeds; exit 3", 1, SEEDS), "exit code 3"),
        (Step("b", "echo 4 seeds; kill -9 $$", 1, SEEDS), "exit code -9"),
        (Step("b", "echo four seeds", 1, SEEDS), "no count"),
        (Step("b", "echo 0 seeds", 1, SEEDS), "no count"),
        (Step("b", "echo 4 seeds; exec sleep 600", 0.0001, SEEDS), "timed out"),
        (Step("b", "echo 4 seeds", 1, SEEDS, after=("broken",)), "not run"),
        (Step("b", "echo 4 seeds; echo 2 > code.py", 1, SEEDS, cores=2), "the tree has changed"),
    ],
)
def test_a_step_that_proves_nothing_is_not_shown_as_passed(clone, step, verdict):
    clone.check([Step("a", "echo 3 seeds", 1, SEEDS), Step("broken", "false", 1), step])

    assert clone.row("a", "b").startswith(f"| row | **b: {verdict}")
    assert "passed" not in clone.row("a", "b")


def test_the_same_commit_resumes_and_any_other_tree_starts_again(clone):
    steps = [Step("a", "true", 1), Step("b", "test -e repaired", 1), Step("c", "true", 1, after=("b",))]

    assert clone.check(steps) == ["a", "b"]
    clone.shell("touch repaired")
    assert clone.check(steps) == ["b", "c"]
    assert clone.check(steps) == []
    clone.shell("touch new.py")
    assert clone.check(steps) == clone.check(steps) == ["a", "b", "c"]
    clone.shell("rm new.py && echo 2 > code.py")
    assert clone.check(steps) == ["a", "b", "c"]
    clone.commit()
    assert clone.check(steps, "a") == ["a"]
    assert clone.row("b", "c") == "| row | **not run** |  | 0 |"


def test_a_chosen_step_brings_what_it_needs_and_outdates_what_needs_it(clone):
    steps = [Step("a", "true", 1), Step("b", "true", 1, after=("a",)), Step("c", "true", 1, after=("b",))]

    assert clone.check(steps, "b") == ["a", "b"]
    assert clone.check(steps) == ["c"]
    assert clone.check(steps, "a") == ["a"]
    assert clone.check(steps) == ["b", "c"]


def test_two_steps_run_side_by_side_unless_one_needs_both_cores(clone):
    clone.shell("mkfifo pipe")
    steps = [
        Step("reader", "cat pipe && touch read", 0.1),
        Step("writer", "echo > pipe", 0.1),
        Step("alone", "test -e read", 1, cores=2),
    ]

    clone.check(steps)

    assert [step.name for step in steps if not clone.results.has_passed(step.name)] == []


def test_each_step_is_in_one_row_and_behind_what_it_needs():
    names = [step.name for step in STEPS]

    assert sorted(name for row in ROWS for name in row.steps) == sorted(set(names)) == sorted(names)
    assert [step.name for place, step in enumerate(STEPS) if not set(step.after) <= set(names[:place])] == []


def test_the_steps_have_all_of_make_faults():
    makefile = Path(__file__).parents[2] / "tools/release.mk"
    (recipe,) = re.findall(r"^faults:.*\n((?:\t.*\n)+)", makefile.read_text(), re.M)
    commands = [line.strip().replace("$(BIN)", ".venv/bin").partition(" --")[0] for line in recipe.splitlines()]

    assert set(commands) <= {step.command.partition(" --")[0] for step in STEPS}

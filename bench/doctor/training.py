"""Fits three kinds of model to the training runs. Each comes out as a `DecisionTree`, so any of them can be shipped."""

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from bench.doctor.runs import Run
from raftpay.health.findings import Cause
from raftpay.health.model import SIGNALS, WINDOW_S, DecisionTree, Signals, SignalWindow
from raftpay.health.observations import ClusterMoment

Row = tuple[Signals, Cause | None]

# A false alarm costs so many missed seconds.
FALSE_ALARM_COST: Final = 5
DEPTH_MAX: Final = 4
# About five faults: a smaller leaf has learned one run by heart.
LEAF_ROWS_MIN: Final = 60
# Asked in this order. A starved node has slow fsyncs and round trips too.
_THRESHOLDS: Final = {
    "stalled": Cause.STARVED_CPU,
    "fsync_ms": Cause.SLOW_DISK,
    "loss": Cause.LOSSY_LINK,
    "round_trip_ms": Cause.SLOW_LINK,
}
_SCORES: Final = {f"{name.removesuffix('_ms')}_ratio": cause for name, cause in _THRESHOLDS.items()}
# Milliseconds differ between machines.
_TREE_SIGNALS: Final = [name for name in SIGNALS if not name.endswith("_ms")]


def rows_of(run: Run) -> Iterator[Row]:
    """Each node in each second, and each link between healthy nodes; but no sick node whose window is partly so."""
    nodes = run.nodes
    for second in run.seconds:
        window = SignalWindow(ClusterMoment(nodes, second))
        faults = {one.node: one for one in run.events if one.cause and one.began_s < second < one.ended_s + WINDOW_S}
        for name in window.own:
            if (fault := faults.get(name)) is None:
                yield window.of_node(name), None
            elif fault.began_s + WINDOW_S * 0.8 < second < fault.ended_s + WINDOW_S * 0.2:
                yield window.of_node(name), fault.cause
        yield from ((window.of_links([ends]), None) for ends in window.links if faults.keys().isdisjoint(ends))


def candidates(rows: Sequence[Row]) -> dict[str, DecisionTree]:
    return {**limit_models(rows), "decision tree": _tree(rows)}


def limit_models(rows: Sequence[Row]) -> dict[str, DecisionTree]:
    return {
        "tuned thresholds": _limits(rows, list(_THRESHOLDS.items())),
        "scores against peers": _limits(rows, list(_SCORES.items())),
    }


def _limits(rows: Sequence[Row], questions: Sequence[tuple[str, Cause]]) -> DecisionTree:
    """One limit for each signal, in the middle of those with the least cost on the rows that are left."""
    if not questions:
        return DecisionTree()
    signal, cause = questions[0]
    values, is_sick = np.array([row[signal] for row, _ in rows]), np.array([label is cause for _, label in rows])
    limits = np.geomspace(0.01, 100, 400)
    costs = np.array(
        [(is_sick & (values <= one)).sum() + FALSE_ALARM_COST * (~is_sick & (values > one)).sum() for one in limits]
    )
    limit = _rounded(float(np.median(limits[costs == costs.min()])))
    rest = [(row, label) for row, label in rows if row[signal] <= limit]
    return DecisionTree(signal, limit, above=DecisionTree(cause=cause), below=_limits(rest, questions[1:]))


def _tree(rows: Sequence[Row]) -> DecisionTree:
    from sklearn.tree import DecisionTreeClassifier  # noqa: PLC0415 - only `make doctor` installs it

    learner = DecisionTreeClassifier(
        criterion="entropy",
        max_depth=DEPTH_MAX,
        min_samples_leaf=LEAF_ROWS_MIN,
        class_weight={"": FALSE_ALARM_COST},
        random_state=0,
    )
    # On a logarithmic scale, a limit falls into the middle of a gap between ratios.
    learner.fit(
        np.log([[row[name] + 0.01 for name in _TREE_SIGNALS] for row, _ in rows]),
        [str(label or "") for _, label in rows],
    )
    learned = learner.tree_

    def branch(number: int) -> DecisionTree:
        if learned.children_left[number] < 0:
            label = learner.classes_[learned.value[number].argmax()]
            return DecisionTree(cause=Cause(label) if label else None)
        above, below = branch(learned.children_right[number]), branch(learned.children_left[number])
        limit = _rounded(float(np.exp(learned.threshold[number])) - 0.01)
        return above if above == below else DecisionTree(_TREE_SIGNALS[learned.feature[number]], limit, above, below)

    return branch(0)


def _rounded(limit: float) -> float:
    return float(f"{limit:.3g}")

"""The learned model: a decision tree over the signals of one node. `make doctor` writes model.json."""

from functools import cache
from importlib.resources import files

import msgspec
from msgspec import Struct

from raftpay.health.findings import Cause
from raftpay.health.signals import SIGNALS, Signals


class DecisionTree(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A question, whether `signal` is above `limit`; or without one a leaf, whose cause is None for a healthy node."""

    signal: str = ""
    limit: float = 0.0
    above: "DecisionTree | None" = None
    below: "DecisionTree | None" = None
    cause: Cause | None = None

    def decide(self, signals: Signals) -> Cause | None:
        return self._path(signals)[-1].cause

    def explain(self, signals: Signals) -> list[str]:
        return [
            f"{SIGNALS[step.signal]}: {signals[step.signal]:.3g}, "
            f"{'above' if signals[step.signal] > step.limit else 'not above'} {step.limit:.3g}"
            for step in self._path(signals)[:-1]
        ]

    def _path(self, signals: Signals) -> list["DecisionTree"]:
        path, step = [self], self
        while step.above is not None and step.below is not None:
            step = step.above if signals[step.signal] > step.limit else step.below
            path.append(step)
        return path


@cache
def default_model() -> DecisionTree:
    return msgspec.json.decode(files(__package__).joinpath("model.json").read_bytes(), type=DecisionTree)

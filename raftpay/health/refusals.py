"""The rule about declined transfers and refused requests: each reason is held against its own history."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftpay.health.conditions import finding
from raftpay.health.findings import Finding
from raftpay.health.observed import ClusterMoment
from raftpay.indicators import Sample

_WINDOW_S: Final = 20.0
_COUNT_MIN: Final = 30
_SHARE_MIN: Final = 0.2
_TIMES_USUAL_MIN: Final = 4.0
# Seconds with requests before the window; with fewer, nothing is usual yet.
_HISTORY_MIN: Final = 10
# Clients meet these whenever the leader changes, or a node runs another release.
_ROUTINE: Final = ("not_leader", "unavailable", "unknown", "method_not_found", "unsupported")


def _reasons(sample: Sample) -> dict[str, int]:
    return sample.declined | {code: count for code, count in sample.refused.items() if code not in _ROUTINE}


def _total(sample: Sample) -> int:
    return sample.events + sum(count for code, count in sample.refused.items() if code not in _ROUTINE)


def unusual_refusals(moment: ClusterMoment) -> Iterator[Finding]:
    recent = [(node, sample) for node in moment.nodes for sample in moment.recent(node, _WINDOW_S)]
    counts: Counter[str] = sum((Counter(found) for _, sample in recent if (found := _reasons(sample))), Counter())
    total = sum(_total(sample) for _, sample in recent)
    for reason, count in counts.most_common():
        if count < max(_COUNT_MIN, total * _SHARE_MIN):
            return
        past = [one for node in moment.nodes for one in moment.past(node, moment.time_s - _WINDOW_S) if _total(one)]
        # The lower quartile, so that a long episode does not soon become the usual.
        shares = sorted(_reasons(sample).get(reason, 0) / _total(sample) for sample in past)
        if len(shares) < _HISTORY_MIN or count / total < (usual := shares[len(shares) // 4]) * _TIMES_USUAL_MIN:
            continue
        node, _ = max(recent, key=lambda pair: _reasons(pair[1]).get(reason, 0))
        began_s = min(one.time_of(sample) - sample.span_s for one, sample in recent if reason in _reasons(sample))
        lasting_s = moment.since(node, lambda sample: reason in _reasons(sample))  # noqa: B023  called at once
        yield finding(
            "unusual_refusals",
            node.name,
            f"{count:,} of {total:,} in the last {_WINDOW_S:g} s ({count / total:.0%}); usually {usual:.0%}.",
            title=f"unusually many requests end in {reason}",
            since_s=began_s if usual else min(began_s, lasting_s or began_s),
            why=[f"more than {_SHARE_MIN:.0%} of all, and more than {_TIMES_USUAL_MIN:g} times the usual share"],
        )
        return

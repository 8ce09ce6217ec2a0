"""The input of the model: each node's last seconds as a few signals, by themselves and against the other nodes.

Each signal is a median over the window, so a hiccup does not move it. Each ratio has a floor on both sides, so that
next to nothing is never many times worse than nothing. Training (bench/doctor/) uses this same code.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Final

from raftpay.health.observed import Moment, Observed, typical
from raftpay.indicators import Sample

WINDOW_S: Final = 10.0
# A node with less of the window is not judged.
_COVERED_S_MIN: Final = 6.0
# A node that has just started is loading and catching up.
_STARTING_S: Final = 2.0
_FSYNC_FLOOR_S: Final = 0.001
_ROUND_TRIP_FLOOR_S: Final = 0.001
_SHARE_FLOOR: Final = 0.05
# An fsync may take as long as a modest disk needs for its bytes.
_DISK_BYTES_S: Final = 100e6
_TIMER_SLACK_S: Final = 0.001
# TCP waits twice as long before it sends a lost packet again.
_SPIKE_S: Final = 0.1

SIGNALS: Final = {
    "fsync_ms": "median fsync, in ms",
    "fsync_ratio": "median fsync against the other nodes'",
    "fsync_mean_ratio": "mean fsync against the other nodes'",
    "stalled": "share of the time in which it was kept from running",
    "stalled_ratio": "time kept from running against the other nodes'",
    "round_trip_ms": "round trip on its best link, in ms",
    "round_trip_ratio": "round trip on its best link against what is usual there",
    "loss": "share of seconds with lost packets on its best link",
    "loss_ratio": "seconds with lost packets on its best link against the other links'",
}
Signals = dict[str, float]


@dataclass(frozen=True, slots=True)
class Own:
    """What a node has measured of itself. The fsync times are less the time for their bytes."""

    fsync_s: float | None
    fsync_mean_s: float | None
    stalled: float


@dataclass(frozen=True, slots=True)
class Link:
    """round_trip_s: less the delays in both nodes. usual_s: at its best. loss: the share of seconds with any."""

    round_trip_s: float
    usual_s: float
    loss: float
    is_local: bool


class Window:
    """own: by name. links: by the names of both ends. Both have only what was measured for long enough."""

    def __init__(self, moment: Moment) -> None:
        recent = {
            node.name: [sample for sample in moment.recent(node, WINDOW_S) if sample.uptime_s > _STARTING_S]
            for node in moment.nodes
        }
        self.own = {name: own_of(samples) for name, samples in recent.items() if _is_covered(samples)}
        self.links = {
            (one.name, other.name): link
            for one, other in combinations(moment.nodes, 2)
            if (link := _try_link(one, other, recent)) is not None
        }

    def links_of(self, name: str) -> list[tuple[str, str]]:
        return [ends for ends in self.links if name in ends]

    def peers_of(self, name: str) -> Own:
        """A typical other node; the node itself if there is none."""
        others = [own for other, own in self.own.items() if other != name] or [self.own[name]]
        return Own(
            typical(own.fsync_s for own in others),
            typical(own.fsync_mean_s for own in others),
            typical(own.stalled for own in others) or 0.0,
        )

    def expected_s(self, ends: tuple[str, str]) -> float:
        """A link between zones is far, not sick: only its own past counts. Within a zone, so do the other links."""
        link = self.links[ends]
        alike = [other.round_trip_s for other in self.links.values() if link.is_local and other.is_local]
        return min([link.usual_s, *alike])

    def of_node(self, name: str) -> Signals:
        """One bad link is that link's fault. Only what all links of a node have is the node's."""
        links = self.links_of(name)
        signals = self.of_links(links if len(links) > 1 else [])
        if (own := self.own.get(name)) is not None:
            peers = self.peers_of(name)
            signals["fsync_ms"] = (own.fsync_s or 0.0) * 1000
            signals["fsync_ratio"] = _ratio(own.fsync_s, peers.fsync_s, _FSYNC_FLOOR_S)
            signals["fsync_mean_ratio"] = _ratio(own.fsync_mean_s, peers.fsync_mean_s, _FSYNC_FLOOR_S)
            signals["stalled"] = own.stalled
            signals["stalled_ratio"] = _ratio(own.stalled, peers.stalled, _SHARE_FLOOR)
        return signals

    def of_links(self, chosen: Sequence[tuple[str, str]]) -> Signals:
        """The signals of a node that is healthy but for these links."""
        signals = {name: 1.0 if name.endswith("_ratio") else 0.0 for name in SIGNALS}
        if chosen:
            links = [self.links[ends] for ends in chosen]
            other_loss = typical(link.loss for ends, link in self.links.items() if ends not in chosen)
            signals["round_trip_ms"] = min(link.round_trip_s for link in links) * 1000
            signals["round_trip_ratio"] = min(
                _ratio(self.links[ends].round_trip_s, self.expected_s(ends), _ROUND_TRIP_FLOOR_S) for ends in chosen
            )
            signals["loss"] = min(link.loss for link in links)
            signals["loss_ratio"] = _ratio(signals["loss"], other_loss or 0.0, 1 / WINDOW_S)
        return signals


def own_of(samples: Sequence[Sample]) -> Own:
    # A sample counts once for each second in it: a node that hardly runs takes few, and long ones.
    seconds = [sample for sample in samples for _ in range(min(round(sample.span_s), int(WINDOW_S)) or 1)]
    return Own(
        typical(_fsync_s(sample, sample.fsync_s) for sample in seconds),
        typical(_fsync_s(sample, sample.fsync_mean_s) for sample in seconds),
        typical(sample.stalled for sample in seconds) or 0.0,
    )


def _fsync_s(sample: Sample, seconds: float | None) -> float | None:
    if seconds is None:
        return sample.fsync_max_s  # One that has not ended.
    return max(0.0, seconds - sample.written_bytes / max(1, sample.fsyncs) / _DISK_BYTES_S)


def _try_link(one: Observed, other: Observed, recent: dict[str, list[Sample]]) -> Link | None:
    trips: list[float] = []
    usual: list[float] = []
    losses: list[float] = []
    for near, far in ((one, other), (other, one)):
        measured = [
            (sample, peer)
            for sample in recent[near.name]
            if (peer := sample.peers.get(far.name)) is not None and peer.is_connected
        ]
        if not _is_covered(sample for sample, _ in measured) or not any(peer.replies for _, peer in measured):
            continue
        lossy = 0
        for sample, peer in measured:
            is_spike = False
            if peer.round_trip_min_s is not None and peer.round_trip_max_s is not None:
                at_s = near.time_of(sample)
                there = far.between(at_s - sample.span_s, at_s + 1.5)
                delay_s = sample.loop_delay_s + max((beside.loop_delay_s for beside in there), default=0.0)
                trips.append(max(0.0, peer.round_trip_min_s - max(0.0, delay_s - 2 * _TIMER_SLACK_S)))
                # A proxy or a tunnel hides retransmissions, but not the wait for them.
                held_s = sample.loop_delay_max_s + max((beside.loop_delay_max_s for beside in there), default=1e9)
                is_spike = peer.round_trip_max_s - 2 * peer.round_trip_min_s - 2 * held_s > _SPIKE_S
            lossy += is_spike or peer.retransmits > 0
        losses.append(lossy / WINDOW_S)
        usual += [peer.round_trip_usual_s for _, peer in measured if peer.round_trip_usual_s is not None]
    if (round_trip_s := typical(trips)) is None:
        return None
    return Link(round_trip_s, min(usual, default=round_trip_s), min(1.0, max(losses)), one.zone == other.zone)


def _is_covered(samples: Iterable[Sample]) -> bool:
    return sum(sample.span_s for sample in samples) >= _COVERED_S_MIN


def _ratio(own: float | None, others: float | None, floor: float) -> float:
    return 1.0 if own is None or others is None else (own + floor) / (others + floor)

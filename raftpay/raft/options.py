"""The engine's settings, checked once. The node fills them from the cluster's TOML file."""

from dataclasses import dataclass, field

from raftpay.errors import ConfigError
from raftpay.wire.tls import NodeTls


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """Times in seconds, sizes in bytes.

    name: this node. peers: peer addresses "host:port" by name from the cluster file, including this node's; they take
        precedence over those in the log, which are for nodes missing from the file.
    listen: where this node listens, if not at its address in `peers`. tls: None if all nodes are on one machine.
    clients: client addresses by name, told to the others. founders: the members of the first configuration.
    spares: the founders without a vote. replace_after_s: a spare replaces a voter that is silent for so long.
    zones: by name, from the cluster file. leader_zone: members that were added in this zone are preferred leaders too.
    command_version: the newest that this node can apply. held_version: the one that it holds (configurations.py), or 0.
    election_timeout_min_s, _max_s: a follower that hears nothing for a random time between them stands for election.
    heartbeat_s: how often an idle leader speaks; less than a third of election_timeout_min_s.
    election_round_trips_min: on long links these three grow until a follower waits for so many round trips (timing.py).
    entry_bytes_max: largest payload of one entry, inclusive.
    append_bytes_max: a message takes more entries until it is this large.
    window_bytes_max: entries in flight to one follower.
    preferred_leaders: another node hands leadership over to one of these (handover.py).
    steps_aside: a leader that has been sick for step_aside_s hands over to a healthy node (node_health.py).
    clock_error_max_s: the times of commands stay within half of it of the clocks of a majority (cross_checks.py).
    """

    name: str
    cluster_id: str
    peers: dict[str, str] = field(hash=False)
    election_timeout_min_s: float = 0.3
    election_timeout_max_s: float = 0.6
    heartbeat_s: float = 0.05
    election_round_trips_min: float = 10.0
    entry_bytes_max: int = 8 * 1024 * 1024
    append_bytes_max: int = 1024 * 1024
    window_bytes_max: int = 16 * 1024 * 1024
    reconnect_min_s: float = 0.02
    reconnect_max_s: float = 0.5
    clients: dict[str, str] = field(default_factory=dict, hash=False)
    founders: tuple[str, ...] = ()
    preferred_leaders: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()
    replace_after_s: float = 600.0
    zones: dict[str, str] = field(default_factory=dict, hash=False)
    leader_zone: str = ""
    steps_aside: bool = True
    step_aside_s: float = 8.0
    command_version: int = 1
    held_version: int = 0
    clock_error_max_s: float = 10.0
    listen: str = ""
    tls: NodeTls | None = field(default=None, compare=False)

    def __post_init__(self) -> None:
        if self.name not in self.peers:
            raise ConfigError(f"node {self.name} is not one of the cluster's nodes: {', '.join(sorted(self.peers))}")
        if not self.founders:
            object.__setattr__(self, "founders", tuple(sorted(self.peers)))
        if not 0 < self.heartbeat_s * 3 < self.election_timeout_min_s < self.election_timeout_max_s:
            raise ConfigError(
                f"heartbeat_s = {self.heartbeat_s}, election_timeout_min_s = {self.election_timeout_min_s}, "
                f"election_timeout_max_s = {self.election_timeout_max_s}: expected "
                "3 x heartbeat_s < election_timeout_min_s < election_timeout_max_s"
            )

    @property
    def own_address(self) -> str:
        """Where this node listens for its peers."""
        return self.listen or self.peers[self.name]

    @property
    def frame_bytes_max(self) -> int:
        """The longest peer message: a full batch of entries whose last one has the maximum size, with its framing."""
        return self.append_bytes_max + self.entry_bytes_max + 64 * 1024

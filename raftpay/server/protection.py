"""What the service needs from the backup, the fence and the standby. recovery/ implements it; the node passes it in."""

from dataclasses import dataclass
from typing import Protocol

from raftpay.lease_clock import LeaseClock
from raftpay.protocol import ArmStandby, FollowingInfo, Predecessor, Rejoin, ShippingInfo
from raftpay.protocol.recovery import ArmingInfo, RejoinState
from raftpay.protocol.relays import ClusterLease


class BackupPort(Protocol):
    @property
    def info(self) -> ShippingInfo: ...


class FencePort(Protocol):
    is_over: bool
    """A successor has been seen."""

    @property
    def has_looked(self) -> bool:
        """Whether this node has looked for a successor since its start."""

    @property
    def has_seen_target(self) -> bool:
        """Whether this node has seen there what a leader must have seen, or its ledger does not use the target."""

    @property
    def is_fenced(self) -> bool:
        """Whether this leader has seen a successor, or has no lease although it needs one."""

    @property
    def lease(self) -> ClusterLease | None:
        """None if this ledger needs no lease."""

    def may_acknowledge(self) -> bool:
        """False once another cluster may have taken over the ledger."""

    @property
    def refusal(self) -> str:
        """Why this leader may not acknowledge, and what to do; "" if it may, or is about to find out."""


class TakeoverPort(Protocol):
    async def predecessor(self) -> Predecessor:
        """The cluster that `inherit` ends. Raises NotCommitted."""

    async def inherit(self, replaces: int | None) -> None:
        """Make this restored cluster the successor of its origin. Raises NotCommitted, Rejected, OutcomeUnknown."""


class StandbyPort(Protocol):
    @property
    def info(self) -> FollowingInfo | None: ...

    async def take_over(self, *, accepts_loss: bool) -> None:
        """Make this standby the successor of the cluster that it follows. Raises like `TakeoverPort.inherit`."""


class PromotionPort(Protocol):
    @property
    def info(self) -> ArmingInfo | None: ...

    async def arm(self, asked: ArmStandby, by: str) -> None:
        """Raises like `TakeoverPort.inherit`."""


class RejoinPort(Protocol):
    async def rejoin(self, asked: Rejoin) -> RejoinState | None:
        """None while it is under way. Raises Rejected, NotCommitted."""


@dataclass(frozen=True, slots=True)
class Protection:
    """shipping, fence, inheriting: None without [backup]. following, promoting: None without [standby]."""

    shipping: BackupPort | None
    fence: FencePort | None
    inheriting: TakeoverPort | None
    following: StandbyPort | None
    promoting: PromotionPort | None
    lease_clock: LeaseClock

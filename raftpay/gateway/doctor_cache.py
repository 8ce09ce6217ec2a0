"""One doctor for all who watch with the same token, so that more dashboards cost the nodes nothing."""

import asyncio
import time
from dataclasses import dataclass
from typing import Final

from raftpay.client import AsyncClient
from raftpay.health.doctor import Doctor
from raftpay.health.findings import Diagnosis
from raftpay.health.observations import ObservedNode

_FRESH_S: Final = 0.25
_KEPT_S: Final = 120.0
_ANSWER_TIMEOUT_S: Final = 1.0

Examination = tuple[list[ObservedNode], Diagnosis]


@dataclass(slots=True)
class _CachedExamination:
    doctor: Doctor
    task: asyncio.Task[Examination]
    begun_at: float


class DoctorCache:
    def __init__(self) -> None:
        self._visits: dict[AsyncClient, _CachedExamination] = {}

    async def examine(self, client: AsyncClient) -> Examination:
        """Raises ClientError."""
        now, visit = time.monotonic(), self._visits.get(client)
        if visit is None or (visit.task.done() and now - visit.begun_at > _FRESH_S):
            self._visits = {one: last for one, last in self._visits.items() if now - last.begun_at < _KEPT_S}
            doctor = visit.doctor if visit else Doctor(client, timeout_s=_ANSWER_TIMEOUT_S)
            visit = self._visits[client] = _CachedExamination(
                doctor, asyncio.create_task(_examine(doctor, client)), now
            )
        return await asyncio.shield(visit.task)


async def _examine(doctor: Doctor, client: AsyncClient) -> Examination:
    diagnosis = await doctor.examine()
    if any(node.refusal for node in doctor.nodes):
        # Raises if the token was revoked. The doctor would report nodes that do not answer.
        await client.status()
    return doctor.nodes, diagnosis

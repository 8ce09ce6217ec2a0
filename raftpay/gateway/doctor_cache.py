"""Shares cluster health checks among the callers with one token, so that more dashboards add no load on the nodes.

A Doctor (health/doctor.py) polls all nodes and diagnoses the cluster. The routes in api/cluster.py show its results.
"""

import asyncio
import time
from dataclasses import dataclass
from typing import Final

from raftpay.client import AsyncClient
from raftpay.health.doctor import Doctor
from raftpay.health.findings import Diagnosis
from raftpay.health.observations import ObservedNode

# A finished check is reused until this long after it began.
_FRESH_S: Final = 0.25
# A token's Doctor, which remembers what it has learned of the nodes, is dropped after this long without a check.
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
        # The gateway caches its clients by token, and never shares one between tokens. So a client stands for a token.
        self._cached: dict[AsyncClient, _CachedExamination] = {}

    async def examine(self, client: AsyncClient) -> Examination:
        """Return the observed nodes and their diagnosis, reusing a running or very recent check. Raises ClientError."""
        now = time.monotonic()
        cached = self._cached.get(client)
        if cached is None or (cached.task.done() and now - cached.begun_at > _FRESH_S):
            self._cached = {key: entry for key, entry in self._cached.items() if now - entry.begun_at < _KEPT_S}
            doctor = cached.doctor if cached else Doctor(client, timeout_s=_ANSWER_TIMEOUT_S)
            cached = self._cached[client] = _CachedExamination(
                doctor, asyncio.create_task(_examine(doctor, client)), now
            )
        # Other callers may await the same task, so this caller's cancellation must not cancel it.
        return await asyncio.shield(cached.task)


async def _examine(doctor: Doctor, client: AsyncClient) -> Examination:
    diagnosis = await doctor.examine()
    # A node has a `refusal` if it answered with an error instead of its status.
    if any(node.refusal for node in doctor.nodes):
        # Raise the real error if the token was revoked. The diagnosis would only say that the nodes do not answer.
        await client.status()
    return doctor.nodes, diagnosis

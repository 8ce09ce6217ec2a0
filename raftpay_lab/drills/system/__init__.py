"""Implements `raftpay drill system`, which breaks a whole payment system and recovers it by the runbook.

The modules are:
- `sites` runs the nodes, gateways and relays, and types the operator's commands.
- `shop` and `receiver` play the user's applications, which pay over HTTP and receive webhooks.
- `disasters` has the scenarios, `rehearsal` their shared steps, and `checks` the final comparisons.
- `automatic_recovery` drills the same system with a spare node and a standby that promotes itself.
- `synchronous_failover` drills it with a synchronous backup, which must lose nothing.
"""

from typing import Final

CUTOFF: Final = "cutoff"
DISASTERS: Final = {
    "switch": "payments move to the standby, and back",
    "site": "the primary's zone is lost, with payments that are in no backup",
    "mistake": "the ledger is restored to before a wrong payment",
    "quorum": "two of three disks are lost, and the last one was behind",
    "copy": "a test copy gets production's relay and export",
    "relay": "the host of the sending relay is lost, then the other's",
    "return": "a lost primary comes back after its standby has taken over",
    CUTOFF: "the primary is cut off and keeps running, and holds go on at the standby",
}
EVENTS: Final = {
    "restarts": "all nodes of both clusters restart, one after the other",
    "bulk": "a bulk of transfers is paid",
    "partition": "the leader is cut off for some seconds, then any node",
    "outage": "the backup target is away for longer than the silence",
    "maintenance": "the primary is stopped for longer than the silence, under a pause",
}
STRIKES: Final = DISASTERS | EVENTS | {"voter": "a voter is destroyed with its disk"}

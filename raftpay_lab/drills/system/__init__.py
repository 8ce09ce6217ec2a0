"""Implements `raftpay drill system`, which breaks a whole payment system and recovers it by the runbook.

A *site* is a zone with its own cluster, gateway and relay. One site is the primary, and another runs its standby.

The modules are:
- `sites` runs the nodes, gateways and relays, and types the operator's commands.
- `shop` and `receiver` play the user's applications, which pay over HTTP and receive webhooks.
- `disasters` has the scenarios, `rehearsal` their shared steps, and `checks` the final comparisons.
- `automatic_recovery` drills the same system with a spare node and a standby that promotes itself.
- `synchronous_failover` drills it with a synchronous backup, which must lose nothing.
- `child` starts a command that dies with the drill, and `bucket_route` can cut a site off from an S3 server.
"""

from typing import Final

CUTOFF: Final = "cutoff"
# Maps each disaster's name on the command line to its description.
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
# The everyday events of `raftpay drill harmless`. "The silence" is how long an armed standby waits for news from the
# primary before it promotes itself, and "a pause" is `raftpay maintenance`, which suspends that.
EVENTS: Final = {
    "restarts": "all nodes of both clusters restart, one after the other",
    "bulk": "a bulk of transfers is paid",
    "partition": "the leader is cut off for some seconds, then any node",
    "outage": "the backup target is away for longer than the silence",
    "maintenance": "the primary is stopped for longer than the silence, under a pause",
}
# The description of every kind of fault that these drills can put into a report.
STRIKES: Final = DISASTERS | EVENTS | {"voter": "a voter is destroyed with its disk"}

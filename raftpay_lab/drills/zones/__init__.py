"""Implements `raftpay drill zones`, which rehearses the recommended placement of five nodes at three zones.

The modules are:
- `links` delays the connections between the zones.
- `placement` runs the nodes, gateways and relays, and takes a zone or the backup store away.
- `callers` pay with the Python client, and through the gateways.
- `distance` measures what the delays cost a healthy cluster.
- `cases` loses each zone in turn under load, and checks the ledger and the webhooks.
"""

from typing import Final

# The main zone has two nodes and the leader, the near zone has one node, and the far zone has two.
MAIN: Final = "main"
NEAR: Final = "near"
FAR: Final = "far"
ZONES: Final = (MAIN, NEAR, FAR)
# Maps each fault's name on the command line to its description.
ZONE_FAULTS: Final = {
    "kill": "the zone's nodes, gateway and relay are killed",
    "silence": "they are frozen, so they close no connection",
    "cut-in": "the zone's nodes get no message from the other nodes",
    "cut-out": "the other nodes get no message from the zone's nodes",
}

"""The keyword arguments that the queries of both clients share."""

from typing import TypedDict

from raftpay.operations import Read


class Aim(TypedDict, total=False):
    """Options of every query.

    address: ask only this node, and only once.
    deadline_s: the deadline of this call, instead of the client's.
    """

    address: str | None
    deadline_s: float | None


class How(Aim, total=False):
    """Options of queries about the ledger, besides `address` and `deadline_s`.

    read: "linearizable" (the default) sees every write that was acknowledged before the call. A number of seconds
        allows an answer that is at most so old, which a nearby node can usually give without asking the leader.
        "local" returns what one node knows, however old.
    """

    read: Read

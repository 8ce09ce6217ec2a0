"""The client library: AsyncClient and its blocking twin Client. Programs import both from `raftpay` itself.

It speaks the client protocol of raftpay.wire.rpc to any node, finds the leader, retries what is safe to retry, and
reports whether anything else happened.
"""

from raftpay.client.async_client import AsyncClient
from raftpay.client.ids import new_id
from raftpay.client.outcomes import Outcome, Outcomes
from raftpay.client.sync_client import Client
from raftpay.client.transactions import TransactionOutcome, TransactionOutcomes
from raftpay.errors import BooksRestored, ClientError, NotCommitted, OutcomeUnknown, Rejected
from raftpay.protocol import MemberInfo, MemberList, NodeStatus, PeerInfo, Read, StateDigest, TrialBalance

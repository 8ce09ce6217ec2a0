"""The real request handlers of one node (tests/harness/lone_node.py), without sockets."""

from dataclasses import fields, replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec import Raw, msgpack

from raftpay.config import parse, render_local
from raftpay.core.replica.disk_jobs import JobRunner
from raftpay.model import Account, AccountFlag, AuditEvent, CreateAccounts
from raftpay.server.protection import Protection
from raftpay.server.rpc.callers import LOCAL, known_client
from raftpay.server.rpc.rpc_calls import RpcCall, begin_request
from raftpay.server.service import Service
from raftpay.support.wire.rpc import RpcRequest
from tests.harness.lone_node import CLUSTER
from tests.harness.tables import nothing
from tests.server.fake_connections import Collected

CONFIG = parse(render_local(cluster_id=CLUSTER, ports=[(1, 2), (3, 4), (5, 6)]), Path("cluster.toml"))
# The holder of a certificate of all roles.
ROOT = known_client("root", "")
ACCOUNTS = [
    Account("shop:till", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, overdraft_limit=10**9),
    Account("bank", "EUR"),
    Account("ann", "EUR"),
    Account("loan", "EUR", flags=AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS),
]


class ScriptedFence:
    is_over = is_fenced = waits_for_target = False
    has_looked = True
    fork = refusal = ""
    lease = None

    def may_acknowledge(self):
        return not (self.is_over or self.is_fenced)


class Sent(RpcCall):
    """A call that remembers how it has ended. `outcome` is "open", "ok", or the code and message of the refusal."""

    outcome = "open"
    reply = None

    def send(self, response):
        if not self.is_open:
            pytest.fail(f"a second reply follows {self.outcome}")  # The scheduler would catch a failed assertion.
        super().send(response)
        if not self.is_refused:
            self.outcome = "ok"
            self.reply = msgpack.decode(response)[-1]

    def refuse(self, code, message, *, leader=None):
        super().refuse(code, message, leader=leader)
        self.outcome = f"{code}: {message}"

    def assert_is(self, expected):
        """`expected` is a code, which ": " and a part of the message may follow."""
        code, _, part = expected.partition(": ")
        assert self.outcome.partition(": ")[0] == code, self.outcome
        assert part in self.outcome, self.outcome


class Requests:
    """Sends requests to `self.begin`, on the clock of `self.node`."""

    def send(self, method, *params, by=LOCAL, connection=None):
        encoded = msgpack.encode(params)
        call = Sent(connection or Collected(by), 1, len(encoded))
        begin_request(self.begin, call, RpcRequest(1, method, Raw(encoded)))
        return call

    def ask(self, *request, **options):
        """Send a request, and give the node the time that an answer usually takes."""
        call = self.send(*request, **options)
        self.node.run_s(0.1)
        return call


class LoneService(Service, Requests):
    """`config` replaces sections of the cluster file, and `parts` are those of `Protection`."""

    def __init__(self, node, config=None, **parts):
        self.node = node
        node.apply(CreateAccounts(ACCOUNTS))
        node.scrubber = None
        node.sealer = SimpleNamespace(on_behind=[])
        node.fetcher = SimpleNamespace(read_refusal=str)
        node.query_jobs = node.write_jobs = JobRunner(node.environment.threads, node.fetcher, nothing)
        node.raft.lead_requests = SimpleNamespace()
        node.raft.health.clients = SimpleNamespace(redirect_count=0)
        node.raft.health.commits = set()
        parts = {field.name: None for field in fields(Protection)} | parts
        protection = Protection(**parts | {"lease_clock": node.environment.lease_clock()})
        self.host = SimpleNamespace(host_refusal=str, free_bytes=None, occupancy=lambda: (0, False))
        self.host.memory_free_bytes = lambda: self.host.free_bytes
        super().__init__(replace(CONFIG, **config or {}), "n1", node, protection, self.host)

    def grant(self, entry):
        """Put an entry into the access list, and return a caller with its name and a certificate of all roles."""
        self.node.apply(AuditEvent("root", "add_access", entry))
        assert self.node.ledger.access[entry.name].role == entry.role
        return known_client(entry.name, "")

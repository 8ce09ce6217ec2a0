"""A whole node with a real replica, on a simulated clock, disk and bucket: what it connects, shows and stops."""

import asyncio
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec import structs

from raftpay.config import BackupConfig, StandbyConfig
from raftpay.core.storage.marker_files import save_restore_point, save_standby_source
from raftpay.local.ports import free_ports
from raftpay.model import Access, AuditEvent, Transfer
from raftpay.model.protocol.relays import RelayProgress, RelayReport
from raftpay.server.node import Node, NodeParts, standby_config
from raftpay.server.rpc.callers import known_client
from raftpay.server.watch.monitoring import REFRESH_INTERVAL_S, HealthPort, status_metrics
from raftpay.support.indicators import CatchUpInfo
from tests.core.replica.sole_voter import SoleVoter
from tests.harness.lone_node import CLUSTER, RIVAL, URL
from tests.harness.tables import nothing, table
from tests.server.fake_connections import Listener
from tests.server.lone_service import ACCOUNTS, CONFIG, Requests

PAYMENT = "create_transfers", [Transfer("t", "bank", "ann", 1)]
BACKUP = BackupConfig(URL, lease_s=5)
STANDBY = StandbyConfig("s3://backups/primary")


class WholeNode(Node, Requests):
    def __init__(self, node, **sections):
        self.node = node
        parts = NodeParts(
            environment=node.environment, memory_free_bytes=nothing, data_watch=None, rejoining=None, was_standby=False
        )
        super().__init__(replace(CONFIG, **sections), "n1", SoleVoter(node), parts, ExitStack())
        self.begin = self.service.begin
        self.replica.lead(self.take_part())
        node.run_s(2)
        opened = self.send("create_accounts", ACCOUNTS)
        node.run_s(1)
        opened.assert_is("ok")


@pytest.fixture(autouse=True)
def listener(monkeypatch):
    return Listener(monkeypatch)


@table(
    "section, change, standby",
    {
        "a primary": (None, nothing, None),
        "a standby": (STANDBY, nothing, STANDBY),
        "restored to a point in time": (STANDBY, lambda disk: save_restore_point(disk, "--before t"), None),
        "it has rejoined": (None, lambda disk: save_standby_source(disk, URL), StandbyConfig(URL)),
        "its file names another source": (STANDBY, lambda disk: save_standby_source(disk, URL), STANDBY),
        "its target has changed since": (None, lambda disk: save_standby_source(disk, STANDBY.source), None),
    },
)
def test_a_node_follows_the_source_in_its_file_or_else_the_target_that_it_has_rejoined(node, section, change, standby):
    change(node.disk)

    assert standby_config(replace(CONFIG, backup=BACKUP, standby=section), node.disk) == standby


def test_a_node_backs_up_and_closes_its_ledger_when_a_successor_appears(node):
    whole = WholeNode(node, backup=BACKUP)

    node.record(whole.raft.founding_id).claim(RIVAL)
    node.run_s(4)

    whole.ask(*PAYMENT).assert_is("unavailable: taken over")
    assert whole.replica.machine.epoch.successor == RIVAL
    assert node.backups.history(CLUSTER).end == whole.raft.last_index


def test_a_payment_is_neither_answered_nor_shown_as_committed_before_a_synchronous_backup_has_it(node):
    whole = WholeNode(node, backup=replace(BACKUP, synchronous=True))
    node.before["put log-"] = lambda: node.delay_request(0.5)

    call = whole.ask(*PAYMENT)
    status = whole.ask("status").reply

    assert call.outcome == "open"
    assert status["commit_index"] == whole.raft.commit_index - 1
    node.run_s(1)
    call.assert_is("ok")


@pytest.mark.parametrize(("end", "outcome"), [(Node.stop, "ok"), (Node.close, "unknown")])
def test_a_node_ends_with_every_call_answered_and_nothing_running(node, listener, end, outcome):
    whole = WholeNode(node, backup=replace(BACKUP, synchronous=True), standby=STANDBY)
    node.before["put log-"] = lambda: node.delay_request(0.5)
    calls = [whole.ask(*PAYMENT), whole.ask("changes", "end", 1, 10)]

    node.result_of(end(whole))

    calls[0].assert_is(outcome)
    assert calls[1].is_open is False
    assert listener.is_open is False
    assert asyncio.all_tasks(node.loop) == set()


def test_a_closed_health_port_stops_reading_the_status_of_its_node(node):
    whole = WholeNode(node)
    whole.sampler = SimpleNamespace(on_sample=[])
    reporter = whole.service.reporter
    reporter.status = Mock(wraps=reporter.status)
    with closing(HealthPort(whole, f"127.0.0.1:{free_ports(1)[0]}")) as port:
        reporter.status.reset_mock()
        node.run_s(2 * REFRESH_INTERVAL_S)
        reporter.status.assert_called()
    port.thread.join()
    reporter.status.reset_mock()

    node.run_s(2 * REFRESH_INTERVAL_S)

    reporter.status.assert_not_called()


def test_the_status_shows_a_limited_caller_nothing_of_the_others(node):
    whole = WholeNode(node)
    callers = []
    for name, accounts in (("shop", "shop:"), ("bank", "")):
        entry = Access(name, "reader", b"1", accounts).with_extra("relay")
        whole.replica.propose(AuditEvent("root", "add_access", entry))
        callers.append(known_client(name, "reader"))
        whole.ask("report_relay", RelayReport("hook", "a", "east/1", RelayProgress()), by=callers[-1]).assert_is("ok")
    whole.ask("pause_automation", 60, "a secret").assert_is("ok")

    limited, full = (whole.ask("status", by=caller).reply for caller in callers)

    assert [relay["owner"] for relay in limited["relays"]] == ["shop"]
    assert limited["pause"] is None
    assert len(full["relays"]) == 2
    assert full["pause"]["reason"] == "a secret"
    for request in (("members",), ("indicators", 0)):
        whole.ask(*request, by=callers[0]).assert_is("ok")


CATCH_UP = partial(CatchUpInfo, step="fetch", source="n2", elapsed_s=1.0, left_entries=5, left_bytes=700)


@table(
    "catch_up, left",
    {
        "no catch-up": (None, [[0], [0], []]),
        "no estimate yet": (CATCH_UP(), [[5], [700], []]),
        "an estimate": (CATCH_UP(left_s=2.5), [[5], [700], [2.5]]),
        "the step is at its end": (CATCH_UP(left_s=0.0), [[5], [700], [0]]),
    },
)
def test_the_metrics_show_what_is_left_of_a_catch_up_and_its_time_only_if_that_is_known(node, catch_up, left):
    status = structs.replace(WholeNode(node).service.reporter.status(), catch_up=catch_up)

    families = status_metrics(status, is_ready=False)

    values = {family.name: [sample.value for sample in family.samples] for family in families}
    assert [values[f"raftpay_catch_up_left_{unit}"] for unit in ("entries", "bytes", "seconds")] == left

"""A loss stays open on running nodes until `raftpay reconcile` closes it or an admin waives it."""

import asyncio
import json

import pytest

from raftpay import Account, AccountFlag, Client, Refused, Rejected, Transaction, Transfer
from raftpay.gateway.gateway import GatewayOptions
from raftpay.recovery.backup.repository import BackupRepository
from raftpay.recovery.backup.stores.store import FolderStore
from raftpay.support.times import timestamp_of
from tests.cli.usage import assert_usage_error
from tests.gateway.web import in_thread
from tests.harness.waiting import until
from tests.recovery.backup.states import saved_states
from tests.recovery.reconcile.commands import raftpay
from tests.server.cluster import STEADY, backup_to, run_scenario
from tests.server.restores import restored, running

pytestmark = pytest.mark.long

LOST = [Transfer("in", "a", "ann", 5), Transfer("out", "ann", "b", 5), Transfer("other", "a", "b", 7)]


class Site:
    """Runs commands against a cluster, and remembers its disks for when it is lost."""

    def __init__(self, cluster):
        self.addresses = cluster.config.client_addresses
        self.old = [f"--old={node.data}" for node in cluster.config.nodes.values()]

    def run(self, *words):
        return raftpay(*words, *(f"--address={address}" for address in self.addresses))

    def apply(self, old, *options):
        done = self.run("reconcile", *old, "--apply", "--yes", "--json", "--no-mistake", *options)
        return done.exit_code, json.loads(done.stdout)

    def status(self):
        done = self.run("status", "--json")
        return done.exit_code, {one["condition"]: one["evidence"] for one in json.loads(done.stdout)["findings"]}

    def losses(self):
        with Client(self.addresses) as client:
            return client.losses()

    def pay(self, transfers):
        with Client(self.addresses) as client:
            assert client.create_transfers(transfers).are_ok


async def lose(cluster, path, transfers):
    """Restore the cluster's backup into `path`, and then make transfers that the restored ledger lacks."""
    leader, backups = await cluster.leader(), BackupRepository(FolderStore(path.parent / "target"))
    own = leader.raft.founding_id
    await until(
        lambda: (
            any(state.founding_id == own for state in saved_states(backups))
            and backups.history("test", own).end >= leader.raft.applied_index
        )
    )
    new = restored(path.parent / "target", path, f"{STEADY}{backup_to(path.parent / 'target')}", own)
    await asyncio.to_thread(Site(cluster).pay, transfers)
    return new, own


def after_disasters(run_cluster, tmp_path, monkeypatch, check, *lost):
    """Lose each list of transfers in a disaster of its own, and call `check` with all sites, the live one last."""
    monkeypatch.setattr("raftpay.recovery.failover.takeover._SILENCE_S", 0.0)
    (tmp_path / "target").mkdir()

    async def scenario():
        async with run_cluster(f"{STEADY}{backup_to(tmp_path / 'target')}") as first:
            client = await first.client(await first.leader())
            await client.create_accounts("a", "b")
            with Client(first.config.client_addresses) as blocking:
                ann = Account("ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
                await asyncio.to_thread(blocking.create_account, ann)
            (new, old_id), sites = await lose(first, tmp_path / "0", lost[0]), [Site(first)]
        for number, transfers in enumerate([*lost[1:], None], 1):
            async with running(new) as live:
                await live.leader()
                sites.append(Site(live))
                opened = await asyncio.to_thread(sites[-1].run, "open", "--yes", f"--replace={old_id:x}")
                assert opened.exit_code == 0, opened.output
                if transfers is None:
                    await asyncio.to_thread(check, *sites)
                else:
                    await asyncio.to_thread(sites[-1].run, "admit", "--yes")
                    new, old_id = await lose(live, tmp_path / str(number), transfers)

    run_scenario(scenario)


def test_after_a_second_disaster_there_is_no_all_clear_until_the_first_is_closed(run_cluster, tmp_path, monkeypatch):
    def check(first, second, live):
        earlier, _ = live.losses()
        code, done = live.apply(second.old)
        assert (code, done["is_good"], done["loss_state"], done["brought_back"]) == (1, False, "reconciled", ["late"])
        assert f"{earlier.bootstrap_id:x} is still open" in done["unchecked"][0]
        assert live.run("reconcile", *second.old).exit_code == 1
        code, findings = live.status()
        assert (code, f"{earlier.bootstrap_id:x}" in findings["loss_open"]) == (0, True)

        # Neither a plan, nor postponing everything, nor a minority of the disks closes the loss.
        assert live.apply(first.old, "--dry-run", "--skip=in", "--skip=o*", "--remember")[1]["loss_state"] == "open"
        assert [loss.omission for loss in live.losses()] == ["unknown", "none"]
        assert live.apply(first.old, "--skip=*")[1]["loss_state"] == "open"
        assert [loss.omission for loss in live.losses()] == ["deliberate", "none"]

        # A skip holds for one run, unless it is remembered.
        said = live.run("reconcile", *first.old, "--apply", "--yes", "--no-mistake", "--skip=o*")
        assert (said.exit_code, "again with --remember" in " ".join(said.stderr.split())) == (0, True)
        assert (live.losses()[0].state, live.losses()[0].skipped) == ("open", ())
        assert_usage_error(live.run("reconcile", *first.old, "--apply", "--skip=*", "--remember"), "needs --skip")
        code, done = live.apply(first.old[:1], "--skip=other", "--remember", "--include=*")
        assert done["brought_back"] == ["out"]
        assert (code, done["loss_state"]) == (0, "open")

        code, done = live.apply(first.old)
        assert (code, done["loss_state"], done["unchecked"]) == (0, "reconciled", [])
        assert [one["id"] for one in done["omitted"]] == ["other"]
        assert "loss_open" not in live.status()[1]
        assert live.run("reconcile", f"--waive={earlier.bootstrap_id:x}", "--reason=x", "--yes").exit_code == 6

    after_disasters(run_cluster, tmp_path, monkeypatch, check, LOST, [Transfer("late", "a", "b", 1)])


def test_mistakes_are_recorded_before_anything_comes_back(run_cluster, tmp_path, monkeypatch):
    def interrupt(*_, **_options):
        raise KeyboardInterrupt

    def check(first, live):
        command = ("reconcile", *first.old, "--apply", "--yes")
        assert "Nothing was left out on purpose" in live.status()[1]["loss_open"]
        with monkeypatch.context() as patched:
            patched.setattr("raftpay_cli.recovery.reconcile_apply.replay_plan", interrupt)
            assert live.run(*command, "--mistake=ot*").exit_code != 0

        (loss,) = live.losses()
        assert (loss.omission, loss.mistakes, loss.skipped) == ("deliberate", ("ot*",), ())
        assert "Something was left out on purpose" in live.status()[1]["loss_open"]
        # A later run leaves the mistake out, whatever it names.
        for options in ([], ["--no-mistake"], ["--mistake=out"]):
            live.run(*command, *options)
            with Client(live.addresses) as client:
                assert client.lookup_transfers(["other"]) == [None]
                assert client.lookup_transfers(["out"]) != [None]

    after_disasters(run_cluster, tmp_path, monkeypatch, check, LOST)


def repeat_everywhere(live, web):
    """Repeat `out` at each entrance before its money is back, and then again."""
    (loss,) = live.losses()
    body, cluster = {"debit_account": "ann", "credit_account": "b", "amount": "5"}, web.get("/v1/cluster")
    assert cluster["open_losses"] == [{"bootstrap_id": f"{loss.bootstrap_id:x}", "lost_after": timestamp_of(loss.time)}]
    assert web("PUT", "/v1/transfers/out", body)["lost_after"] == timestamp_of(loss.time)

    repeat = {"Raftpay_Lineage": cluster["lineage"], "Raftpay_Repeat": "true"}
    for path, sent in (("/v1/transfers/out", body), ("/v1/transactions/out", {"legs": [body]})):
        reply = web("PUT", path, sent, **repeat)
        assert reply.verdict == (409, "exceeds_credits", "not_this_time", "same_id")
        assert reply.headers["Raftpay-Repeat"] == "true"
    batch = web("POST", "/v1/batches", {"transfers": [{"id": "out", **body}]}, Raftpay_Wait="backup", **repeat)
    assert batch["transfers"][0]["problem"]["retry"] == "same_id"
    assert web("POST", "/v1/iso20022", b"<a/>", Content_Type="application/xml", **repeat).status == 400
    assert web("PUT", "/v1/transfers/out", body, Raftpay_Repeat="yes").status == 400
    line = '{"transfer":{"id":"out","debit_account":"ann","credit_account":"b","amount_minor":5}}'
    transfer = ["transfer", "ann", "b", "0.05", "--id=out"]
    for words in (transfer, [*transfer, "--wait-for-backup"], ["transaction", "load", "--line", line]):
        done = live.run(*words, "--repeat")
        assert (done.exit_code, "not spent" in " ".join(done.stderr.split())) == (1, True), done.output
    with Client(live.addresses, repeats=True) as client:
        sale, out = client.create_transactions([Transaction("sale", [LOST[1]])]), client.create_transfers([LOST[1]])
        assert sale[0].leg == 0
        for refused in (sale, sale[0], out, out[0], *out):
            with pytest.raises(Refused, match="not spent: send it again under the same id") as raised:
                refused.raise_for_refusal()
            assert "new id" not in str(raised.value)
        assert client.lookup_refusals(["out", "sale"]) == [0, 0]
        assert [one.result.wire_name for one in client.create_transfers(LOST[1::-1])] == ["exceeds_credits", "created"]
    reply = web("PUT", "/v1/transfers/out", body, Raftpay_Wait="backup", **repeat)
    assert (reply.status, reply.headers["Raftpay-Wait"], reply.headers["Raftpay-Repeat"]) == (201, "backup", "true")
    assert live.run("transfer", "a", "b", "0.07", "--id=other", "--repeat", "--wait-for-backup").exit_code == 0
    assert live.run("admit", "--yes").exit_code == 0
    assert web("PUT", "/v1/transfers/new", body, Raftpay_Lineage=cluster["lineage"]).verdict[3] == "new_id"


def test_senders_repeat_in_any_order_until_the_loss_is_waived(run_cluster, tmp_path, monkeypatch):
    def check(_, live):
        waive = f"--waive={live.losses()[0].bootstrap_id:x}"
        with in_thread(GatewayOptions(live.addresses)) as web:
            repeat_everywhere(live, web)
        assert_usage_error(live.run("transfer", "a", "b", "1.00", "--repeat"), "needs the original --id")
        assert_usage_error(live.run("reconcile"), "Missing option '--old'")
        assert_usage_error(live.run("reconcile", waive, "--yes"), "need each other")
        assert_usage_error(live.run("reconcile", waive, "--reason=burnt"), "run it again with --yes")
        assert_usage_error(live.run("reconcile", "--waive=1", "--reason=burnt", "--yes"), "losses are")

        assert [live.run("reconcile", waive, "--reason=burnt", "--yes").exit_code for _ in range(2)] == [0, 6]

        assert "loss_open" not in live.status()[1]
        with Client(live.addresses, repeats=True) as client:
            assert [*client.changes(follow=False)][-1].act == f"waive_loss {waive.partition('=')[2]} burnt"
            with pytest.raises(Rejected, match="only while a loss is open"):
                client.create_transfer(LOST[2])

    after_disasters(run_cluster, tmp_path, monkeypatch, check, LOST)


@pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "dead"])
async def test_a_ledger_whose_successor_was_lost_too_gives_no_all_clear(run_cluster, tmp_path, monkeypatch, is_closed):
    monkeypatch.setattr("raftpay.recovery.failover.takeover._SILENCE_S", 0.0)
    (target := tmp_path / "target").mkdir()
    settings = f"{STEADY}{backup_to(target)}"

    def check(first, second, live, second_id):
        opened = live.run("open", "--yes", f"--replace={second_id:x}")
        assert opened.exit_code == 0, opened.output
        code, done = live.apply(first.old)
        assert (code, done["is_good"], done["loss_state"]) == (1, False, "open")
        assert f"founding id {second_id:x}" in done["unchecked"][0]
        assert live.run("reconcile", *first.old).exit_code == 1

        assert "other" in live.apply(second.old)[1]["brought_back"]
        waive = f"--waive={live.losses()[0].bootstrap_id:x}"
        assert waive.replace("=", " ") in done["unchecked"][0]
        assert live.run("reconcile", waive, "--reason=both are reconciled", "--yes").exit_code == 0
        assert live.apply(first.old)[0] == 0

    async with run_cluster(settings) as first:
        await (await first.client(await first.leader())).create_accounts("a", "b")
        second, first_id = await lose(first, tmp_path / "second", [Transfer("early", "a", "b", 1)])
        third = restored(target, tmp_path / "third", settings, first_id)
        if not is_closed:
            await first.close()
        async with running(second):
            second_id = (await second.leader()).raft.founding_id
            opened = await asyncio.to_thread(Site(second).run, "open", "--yes", f"--replace={first_id:x}")
            assert opened.exit_code == 0, opened.output
            await until(lambda: all(node.replica.machine.epoch.successor for node in first.nodes.values()))
            await asyncio.to_thread(Site(second).run, "admit", "--yes")
            await asyncio.to_thread(Site(second).pay, LOST[2:])
    async with running(third):
        await third.leader()
        await asyncio.to_thread(check, Site(first), Site(second), Site(third), second_id)

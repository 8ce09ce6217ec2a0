"""`raftpay access` and `raftpay audit`, on a cluster under TLS."""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import Result

from raftpay import TransferQuery
from raftpay.errors import Rejected
from raftpay_cli.exits import ExitCode
from raftpay_lab.bench.accounts import PREFIX
from tests.cli.command_tree import raftpay
from tests.cli.usage import assert_usage_error
from tests.server.tls_cluster import running


async def test_access_is_given_used_revoked_and_on_record(in_process_nodes, tmp_path: Path) -> None:
    async with running(tmp_path) as (cluster, _, tls):

        async def run(*words: str, certificate: str = "client-operator.crt") -> Result:
            options = ("--config", str(cluster.config.path), "--certificate", str(tls / certificate))
            return await asyncio.to_thread(raftpay, *words, *options)

        added = await run("access", "add", "shop", "--role", "payer", "--accounts", "a", "--with", "metadata")
        await run("account", "create", "a1", "EUR", "--overdraft-limit", "9.00")
        (tls / "shop.token").write_text(added.stdout)
        free = await run("transfer", "create", "a", "b", "1.00", "--id", "t1", certificate="shop.token")
        paid = await run("transfer", "create", "a1", "b", "1.00", "--id", "t1", certificate="shop.token")
        refused = await run("transfer", "create", "b", "a", "1.00", certificate="shop.token")
        named = await run("transfer", "create", "b", "a", "1.00", "--id", "t2", certificate="shop.token")
        await run("transfer", "a1", "b", "1.00", "--pending", "--id", "hold", certificate="shop.token")
        posts = [await run("transfer", "--post", "hold", "--id", "p", certificate="shop.token") for _ in range(2)]
        again = await run("access", "add", "shop", "--role", "payer")
        empty = await run("access", "add", "wide", "--role", "payer", "--accounts", "")
        kept = await run("access", "add", "kept", "--role", "reader", "--output", str(tls / "shop.token"))
        taken = await run("access", "add", "shop", "--role", "payer", "--output", str(tls / "new.token"))
        removed = await run("access", "remove", "shop")
        unknown = await run("access", "remove", "shpo")
        late = await run("transfer", "create", "a", "b", "1.00", "--id", "t3", certificate="shop.token")
        status = await run("status", certificate="shop.token")
        check = await run("check", certificate="shop.token")
        live, ready = [
            await run("node", what, "--name", "n1", "--deadline", "0.2", certificate="shop.token")
            for what in ("live", "ready")
        ]
        oneself = await run("access", "remove", "operator")
        listed = await run("access", "list", "--json")
        audit = await run("audit", "--json")
        too_late = await run("audit", "--json", "--to", "2020-01-01")
        checked = await run("check", "--deep")

        assert (added.exit_code, paid.exit_code) == (ExitCode.OK, ExitCode.OK), paid.output
        assert "shop may use only accounts a…: lookup_accounts uses 'b'" in refused.stderr
        assert "'a' has no overdraft limit" in free.stderr
        assert "name_taken" in again.stderr
        assert again.stdout == empty.stdout == taken.stdout == ""
        assert (empty.exit_code, kept.exit_code) == (ExitCode.REFUSED, ExitCode.USAGE)
        assert (tls / "shop.token").read_text() == added.stdout
        assert not (tls / "new.token").exists()
        assert "nothing known was revoked" in unknown.stderr
        assert "no access any more" not in unknown.stderr
        assert "shpo" not in removed.stderr
        assert "the token is unknown, or was revoked" in late.stderr
        assert {result.exit_code for result in (refused, again, oneself, unknown)} == {ExitCode.REFUSED}
        # It may have been sent under this id while the token was valid, or by somebody who may.
        assert late.exit_code == named.exit_code == ExitCode.NOT_ACCEPTED
        assert "an earlier one may have" in late.stderr
        assert [post.exit_code for post in posts] == [ExitCode.OK] * 2
        assert "operator would lock itself out" in oneself.stderr
        # A lost token must not look like a cluster that is down: somebody would restart it.
        assert "but the nodes may be running" in status.stdout
        for result in (status, check, ready):
            assert " refuses: " in result.output
        assert (live.exit_code, ready.exit_code) == (ExitCode.OK, ExitCode.NODE_FAILED), ready.output
        assert [entry["name"] for entry in json.loads(listed.stdout)] == ["shop", "shpo"]
        assert json.loads(too_late.stdout) == {"acts": [], "has_more": False}
        assert checked.exit_code == ExitCode.OK, checked.output
        assert [(event["by"], event["act"]) for event in json.loads(audit.stdout)["acts"]] == [
            ("operator", "remove_access shpo"),
            ("operator", "remove_access shop"),
            ("operator", "add_access shop payer a without backdate"),
        ]


@pytest.mark.long
async def test_a_bench_needs_access_to_its_own_accounts_only_once_they_are_open(tmp_path: Path) -> None:
    async with running(tmp_path) as (cluster, admin, tls):
        codes, said, config = [], "", ["--config", str(cluster.config.path)]
        for name, limit in (("limited", ["--accounts", PREFIX]), ("payer", []), ("limited", [])):
            token = tls / f"{name}.token"
            if not token.exists():
                await asyncio.to_thread(
                    raftpay, "access", "add", name, "--role", "payer", *limit, "--output", str(token), *config
                )
            words = [*config, "--certificate", str(token), "bench", "--json", "--yes"]
            small = ["--seconds", "0.2", "--accounts", "10", "--batch", "50", "--payers", "4"]
            # A process: it takes Ctrl-C, which no other thread can.
            done = await asyncio.to_thread(
                subprocess.run,
                [sys.executable, "-m", "raftpay_cli", *words, *small],
                capture_output=True,
                text=True,
                check=False,
            )
            codes.append(done.returncode)
            said += done.stderr

        assert codes == [ExitCode.REFUSED, ExitCode.OK, ExitCode.OK], said
        assert "the first bench needs the role payer for all accounts" in said
        assert [run["errors"] for run in json.loads(done.stdout)["runs"] if run["errors"]] == []
        # Not `done`, which is 0 if the nodes pause for the 0.2 s that count.
        (last,) = (await admin.query_transfers(TransferQuery(newest_first=True, limit=1))).items
        assert last.by == "limited"


async def test_a_revocation_succeeds_only_under_the_name_that_stops_the_certificate(in_process_nodes, tmp_path):
    async with running(tmp_path) as (cluster, _, tls):

        async def run(line, name="operator"):
            options = ("--config", str(cluster.config.path), "--certificate", str(tls / f"client-{name}.crt"))
            return await asyncio.to_thread(raftpay, *line.split(), *options)

        await run("cert client payroll --role payer")
        advice = {"client-payroll": "remove payroll", "client-payroll.crt": "remove payroll", "n1": "is a node"}
        for wrong, words in advice.items():
            refused = await run(f"access remove {wrong}")
            assert refused.exit_code == ExitCode.REFUSED
            assert words in refused.stderr
        assert json.loads((await run("access list --json")).stdout) == []
        assert (await run("access remove payroll")).stderr == "payroll has no access any more.\n"
        assert "revoked" in (await run("transfer a b 1.00 --id t", "payroll")).stderr
        # That was the first audit event, which opened the audit log's accounts.
        assert "raftpay acts" in (await run("account list --json")).stdout
        assert "raftpay acts" not in (await run("account list")).stdout


async def test_a_revocation_can_be_repeated_but_a_mistyped_one_never_succeeds(in_process_nodes, tmp_path):
    async with running(tmp_path) as (cluster, admin, tls):

        async def run(line, certificate=tls / "client-operator.crt"):
            options = ("--config", str(cluster.config.path), "--certificate", str(certificate))
            return await asyncio.to_thread(raftpay, *line.split(), *options)

        await run("access add shop-eu --role payer")
        for _ in range(2):
            assert (await run("access remove shopeu")).exit_code == ExitCode.REFUSED
            assert (await run("access remove shop-eu")).exit_code == ExitCode.OK
        with pytest.raises(Rejected, match="nothing known was revoked"):
            await admin.remove_access("shopeu")

        await run("cert client laptop --role reader")
        elsewhere = shutil.copytree(tls, tmp_path / "elsewhere") / "client-laptop.crt"
        (tls / elsewhere.name).unlink()
        assert (await run("account list", elsewhere)).exit_code == ExitCode.OK
        assert "the name is now blocked" in (await run("access remove laptop")).stderr
        assert "revoked" in (await run("account list", elsewhere)).stderr


async def test_a_repeated_grant_does_not_deny_that_its_file_may_have_a_valid_token(in_process_nodes, tmp_path):
    async with running(tmp_path) as (cluster, _, tls):

        async def run(line):
            return await asyncio.to_thread(raftpay, *line.split(), "--config", str(cluster.config.path))

        grant = f"access add shop --role payer --output {tls}/shop.token"
        await run(grant)
        again = await run(grant)

        advice = f"--certificate {tls}/shop.token status"
        assert_usage_error(again, advice)
        assert "Nobody was given access" not in again.stderr
        assert (await run(advice)).exit_code == ExitCode.OK

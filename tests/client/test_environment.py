"""`from_env` finds the cluster as the command line does, and mistakes with times and flags are pointed out."""

import asyncio
from datetime import UTC, datetime, timedelta, timezone

import pytest

from raftpay import AccountFlag, AccountQuery, Client, Transfer, to_datetime, to_nanoseconds
from raftpay.client.from_env import arguments_from_env
from raftpay.config import parse, render_local
from raftpay.errors import ConfigError
from raftpay.testing import AsyncInMemoryClient
from raftpay_cli.settings import CliSettings


@pytest.fixture(autouse=True)
def _empty_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("RAFTPAY_CONFIG", "RAFTPAY_CERTIFICATE", "RAFTPAY_ADDRESSES", "RAFTPAY_TOKEN"):
        monkeypatch.delenv(name, raising=False)


def test_each_place_takes_precedence_as_on_the_command_line(tmp_path, monkeypatch):
    (tmp_path / "raftpay-data").mkdir()
    with pytest.raises(ConfigError, match=r"set RAFTPAY_CONFIG .* `raftpay up`"):
        Client.from_env()
    monkeypatch.setenv("RAFTPAY_ADDRESSES", "127.0.0.1:1, 127.0.0.1:9,\n")
    monkeypatch.setenv("RAFTPAY_TOKEN", "shop.secret")
    assert arguments_from_env({})["addresses"] == ["127.0.0.1:1", "127.0.0.1:9"]

    for port, name in enumerate(["raftpay-data/cluster.toml", "cluster.toml", "other.toml"], 2):
        (tmp_path / name).write_text(render_local(cluster_id="a", ports=[(1, port)]) + "[tls]\n")
        if name == "other.toml":
            monkeypatch.setenv("RAFTPAY_CONFIG", name)
            monkeypatch.setenv("RAFTPAY_CERTIFICATE", "shop.token")

        expected = {"zone": "z", "addresses": [f"127.0.0.1:{port}"], "certificate": CliSettings().certificate()}
        assert arguments_from_env({"zone": "z"}) == expected

    monkeypatch.setenv("RAFTPAY_CERTIFICATE", "")
    with pytest.raises(ConfigError, match="RAFTPAY_CERTIFICATE is empty"):
        Client.from_env()


def test_one_node_is_a_cluster_only_if_its_file_says_so(tmp_path):
    text = render_local(cluster_id="a", ports=[(1, 2)])

    with pytest.raises(ConfigError, match="found 1 nodes, expected 3 or 5"):
        parse(text.replace("development = true", ""), tmp_path)


def test_times_are_converted_exactly():
    time = datetime(2030, 1, 1, 1, 0, 0, 999_999, timezone(timedelta(hours=1)))

    assert to_nanoseconds(time) == 1_893_456_000_999_999_000
    assert (to_datetime(1_893_456_000_999_999_999), to_datetime(0).tzinfo) == (time, UTC)


@pytest.mark.parametrize("time", [1_893_456_000, 1_893_456_000_000])
def test_seconds_and_milliseconds_get_a_warning(raftpay_memory, time):
    with pytest.warns(UserWarning, match="query.time_to is in nanoseconds") as warned:
        raftpay_memory.account_transfers(AccountQuery("a", time_to=time))

    assert [warning.filename for warning in warned] == [__file__]


def test_an_async_call_is_warned_at_its_own_line_too():
    async def ask():
        async with AsyncInMemoryClient() as client:
            await client.balance_at("a", 1_893_456_000)

    with pytest.warns(UserWarning, match="time is in nanoseconds") as warned:
        asyncio.run(ask())

    assert [warning.filename for warning in warned] == [__file__]


def test_the_flag_of_an_account_in_a_transfer_gets_a_warning(raftpay_memory):
    with pytest.warns(UserWarning, match="use TransferFlag") as warned:
        raftpay_memory.create_transfer(Transfer("t", "a", "b", 1, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS))

    assert [warning.filename for warning in warned] == [__file__]


@pytest.mark.parametrize("name", ["token", "certificate"])
def test_an_empty_credential_does_not_fall_back_to_the_operators(name):
    with pytest.raises(ConfigError, match=f"{name}: found an empty string"):
        arguments_from_env({name: ""})


@pytest.mark.parametrize(
    ("variables", "is_logged"),
    [
        ({"RAFTPAY_ADDRESSES": "127.0.0.1:9"}, True),
        ({"RAFTPAY_ADDRESSES": "127.0.0.1:2"}, False),
        ({"RAFTPAY_ADDRESSES": "127.0.0.1:9", "RAFTPAY_CONFIG": "cluster.toml"}, False),
        ({}, False),
    ],
)
def test_a_file_that_was_merely_found_wins_and_says_so(tmp_path, monkeypatch, caplog, variables, is_logged):
    (tmp_path / "cluster.toml").write_text(render_local(cluster_id="a", ports=[(1, 2)]))
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    assert arguments_from_env({})["addresses"] == ["127.0.0.1:2"]
    assert (f"file={tmp_path / 'cluster.toml'} ignored=['127.0.0.1:9']" in caplog.text) == is_logged

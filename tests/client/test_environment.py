"""`from_env` finds the cluster as the command line does, and mistakes with times and flags are pointed out."""

from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path

import pytest

from raftpay import Client, to_datetime, to_nanoseconds
from raftpay.client.from_env import arguments_from_env
from raftpay.config import parse, render_local
from raftpay.errors import ConfigError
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
    monkeypatch.delenv("RAFTPAY_ADDRESSES")
    monkeypatch.delenv("RAFTPAY_TOKEN")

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


@pytest.mark.parametrize("name", ["token", "certificate"])
def test_an_empty_credential_does_not_fall_back_to_the_operators(name):
    with pytest.raises(ConfigError, match=f"{name}: found an empty string"):
        arguments_from_env({name: ""})


def write_cluster_file(more=""):
    Path("cluster.toml").write_text(render_local(cluster_id="a", ports=[(1, 2)]) + more)


@pytest.mark.parametrize("config", ["", "cluster.toml"])
@pytest.mark.parametrize(
    "find", [Client.from_env, lambda: CliSettings().addresses(), lambda: CliSettings().data_directories()]
)
def test_a_cluster_file_and_the_addresses_of_another_cluster_are_an_error(monkeypatch, config, find):
    write_cluster_file()
    monkeypatch.setenv("RAFTPAY_CONFIG", config)
    monkeypatch.setenv("RAFTPAY_ADDRESSES", "127.0.0.1:9")

    with pytest.raises(ConfigError, match=r"two clusters are named: one at 127.0.0.1:9, .* unset RAFTPAY_ADDRESSES"):
        find()


def test_a_laptop_with_a_local_cluster_and_the_variables_of_production_can_choose_either(tmp_path, monkeypatch):
    write_cluster_file()
    local, production = ["127.0.0.1:2"], ["127.0.0.1:9"]
    with pytest.raises(ConfigError, match="leave out `addresses`"):
        Client.from_env(addresses=production)
    assert arguments_from_env({})["addresses"] == local

    monkeypatch.setenv("RAFTPAY_ADDRESSES", production[0])
    assert CliSettings(given_addresses=tuple(production)).configured_addresses() == production
    assert CliSettings(config=Path("cluster.toml")).configured_addresses() == local
    monkeypatch.chdir(tmp_path.parent)
    assert arguments_from_env({})["addresses"] == production


def test_the_addresses_may_name_a_standby_beside_the_cluster_of_the_file(monkeypatch):
    write_cluster_file()
    monkeypatch.setenv("RAFTPAY_ADDRESSES", "127.0.0.1:2,127.0.0.1:9")

    addresses = arguments_from_env({})["addresses"]

    assert (addresses, addresses.cluster_id) == (["127.0.0.1:2", "127.0.0.1:9"], "a")
    assert arguments_from_env({"addresses": ("127.0.0.1:8", "127.0.0.1:2")})["addresses"] == [
        "127.0.0.1:2",
        "127.0.0.1:8",
    ]
    assert CliSettings().configured_addresses() == ["127.0.0.1:2"]


@pytest.mark.parametrize("token", ["report.secret", ""])
@pytest.mark.parametrize("certificate", [None, "tls/client-operator.crt"])
@pytest.mark.parametrize("find", [lambda: arguments_from_env({})["certificate"], lambda: CliSettings().certificate()])
def test_a_job_with_a_token_does_not_become_the_operator_beside_a_cluster_file(monkeypatch, find, certificate, token):
    write_cluster_file("[tls]\n")
    monkeypatch.setenv("RAFTPAY_TOKEN", token)
    if certificate:
        monkeypatch.setenv("RAFTPAY_CERTIFICATE", certificate)

    with pytest.raises(ConfigError, match=r"two identities are named: RAFTPAY_TOKEN, and .*client-operator.crt"):
        find()

    monkeypatch.delenv("RAFTPAY_TOKEN")
    monkeypatch.setenv("RAFTPAY_CERTIFICATE", "tls/report.token")
    assert find() == Path("tls/report.token")


def test_an_argument_overrides_the_token_in_the_variable(monkeypatch):
    write_cluster_file("[tls]\n")
    monkeypatch.setenv("RAFTPAY_TOKEN", "report.secret")

    assert arguments_from_env({"token": "shop.secret"})["token"] == "shop.secret"
    assert CliSettings(given_certificate=Path("shop.token")).certificate() == Path("shop.token")

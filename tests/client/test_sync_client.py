"""The blocking client: the same methods, from any thread, with a thread of its own that comes late and goes cleanly."""

import inspect
import signal
import subprocess
import sys
import threading
from collections.abc import Callable

import pytest

from raftpay import (
    Account,
    AsyncClient,
    Client,
    ClientError,
    CreateTransferResult,
    NotCommitted,
    OutcomeUnknown,
    Rejected,
    Transaction,
    Transfer,
)
from tests.client.background import background, client_threads, transfer
from tests.client.peer import answer_with, hang_up_after, stay_silent

LIMIT_S = 20.0


def test_a_call_blocks_until_its_results_are_there() -> None:
    with background() as peer, Client([peer.node.address]) as client:
        peer.node.script.append(hang_up_after)

        outcomes = client.create_transfers([transfer("t1"), transfer("t2")])

        assert [outcome.result for outcome in outcomes] == [CreateTransferResult.EXISTS] * 2
        assert client.create_transfer(transfer("t3")).is_ok


DERIVED_WRITES = {
    "create_account": lambda client: client.create_account(Account("new", "EUR")),
    "create an account": lambda client: client.create(request=Account("new", "EUR")),
    "create_transfer": lambda client: client.create_transfer(Transfer("new", "a", "b", 1)),
    "create a transfer": lambda client: client.create(Transfer("new", "a", "b", 1)),
    "hold": lambda client: client.hold(id="new", debit_account="a", credit_account="b", amount=1, timeout_s=0),
    "capture": lambda client: client.capture("new", "held"),
    "void": lambda client: client.void("new", "held"),
    "refund": lambda client: client.refund("new", "paid"),
    "create_transaction": lambda client: client.create_transaction(Transaction("new", [Transfer("", "a", "b", 1)])),
    "create a transaction": lambda client: client.create(Transaction("new", [Transfer("", "a", "b", 1)])),
    "reverse_transaction": lambda client: client.reverse_transaction("new", "sale"),
    "close_account": lambda client: client.close_account("new", "a", credit_account="b"),
}


def interrupt_after_lists(monkeypatch, seen):
    """Override the methods for lists, as a subclass would. Each notes its ids, and is interrupted once it has ended."""

    def override(name):
        original = getattr(Client, name)

        def create(client, items, **options):
            original(client, items, **options)
            seen.extend(item.id for item in items)
            raise KeyboardInterrupt

        monkeypatch.setattr(Client, name, create)

    for name in ("create_accounts", "create_transfers", "create_transactions"):
        override(name)


@pytest.mark.parametrize("write", DERIVED_WRITES.values(), ids=DERIVED_WRITES)
def test_a_derived_write_calls_the_method_for_lists_and_stays_in_doubt_if_interrupted(raftpay_memory, write) -> None:
    client, seen = raftpay_memory, []
    client.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
    with pytest.MonkeyPatch.context() as monkeypatch:
        interrupt_after_lists(monkeypatch, seen)
        with pytest.raises(KeyboardInterrupt):
            write(client)

    assert seen == ["new"]
    client.refuse_next_request()
    with pytest.raises(OutcomeUnknown):
        write(client)


@pytest.mark.usefixtures("processes")
def test_importing_the_client_leaves_out_the_modules_of_reports() -> None:
    program = "import sys; from raftpay import Client; Client; print(*sys.modules)"

    modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()

    assert {"raftpay.client.statement", "raftpay.client.period_sums"}.isdisjoint(modules)


def test_no_method_passes_for_a_coroutine_function_with_mocks() -> None:
    """Newer versions of `unittest.mock` unwrap a method before they decide whether its mock is asynchronous."""
    methods = inspect.getmembers(Client, inspect.isfunction)

    assert [name for name, method in methods if inspect.iscoroutinefunction(inspect.unwrap(method))] == []


@pytest.mark.parametrize("name", ["hold", "statement", "operate", "post_transaction"])
def test_a_debugger_finds_the_source_of_a_wrapped_method(name) -> None:
    assert f"def {name}(" in inspect.getsource(getattr(Client, name))


def test_client_and_async_client_have_the_same_methods() -> None:
    def signatures(kind: type) -> dict[str, str]:
        return {
            name: str(inspect.signature(method)).replace("AsyncIterator", "Iterator")
            for name, method in inspect.getmembers(kind, inspect.isfunction)
            if not name.startswith("_") or name == "__init__"
        }

    assert signatures(Client) == signatures(AsyncClient)


def test_arguments_go_on_to_the_node() -> None:
    with background() as peer, Client([peer.node.address]) as client:
        peer.node.usual = answer_with(None)

        balance = client.balance_at("a", time=9, read="local", deadline_s=LIMIT_S)
        with pytest.raises(TypeError, match="unexpected keyword argument 'raed'"):
            client.trial_balance(raed="local")

        assert balance is None
        assert [(one.method, one.params) for one in peer.node.arrivals] == [("balance_at", ["a", 9, "local"])]


def test_calls_of_many_threads_share_requests() -> None:
    with background() as peer, Client([peer.node.address]) as client:
        refused: list[str] = []

        def pay(thread: int) -> None:
            for turn in range(50):
                if not client.create_transfer(transfer(f"{thread}-{turn}")).is_ok:
                    refused.append(f"{thread}-{turn}")

        threads = [threading.Thread(target=pay, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(LIMIT_S)

        assert refused == []
        assert len(peer.node.created) == 400
        assert len(peer.node.arrivals) < 400
        assert len(client_threads()) == 1


def test_the_thread_starts_with_the_first_call_and_ends_with_the_client() -> None:
    with background() as peer:
        with Client([peer.node.address]) as client:
            before = client_threads()
            client.create_transfer(transfer("t1"))
            between = client_threads()
        after = client_threads()

    assert (before, len(between), after) == ([], 1, [])
    assert between[0].daemon


def test_a_program_that_closes_nothing_ends_in_good_order(processes) -> None:
    """What ends a process from its background thread looks like a payment that failed."""
    program = """
import atexit, sys, threading
atexit.register(lambda: print([thread.name for thread in threading.enumerate()]))
from raftpay import Client, Transfer
Client([sys.argv[1]]).create_transfer(Transfer("t1", "a", "b", 1))
"""
    with background() as peer:
        ended = subprocess.run(
            [sys.executable, "-c", program, peer.node.address], capture_output=True, text=True, timeout=LIMIT_S
        )

    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "['MainThread']\n", "")
    assert peer.node.created == ["t1"]


def test_closing_ends_the_calls_of_other_threads_with_the_truth() -> None:
    with background() as peer:
        peer.node.usual = stay_silent
        client = Client([peer.node.address])
        errors: list[object] = []

        def ask(call: Callable[[], object]) -> None:
            try:
                errors.append(call())
            except ClientError as error:
                errors.append(error)

        threads = [
            threading.Thread(target=ask, args=(call,))
            for call in (lambda: client.create_transfer(transfer("t1")), lambda: client.lookup_accounts(["a"]))
        ]
        for thread in threads:
            thread.start()
        peer.wait_for_requests(2)

        client.close()
        for thread in threads:
            thread.join(LIMIT_S)

        assert {type(error) for error in errors} == {OutcomeUnknown, NotCommitted}
        assert client_threads() == []


def test_a_closed_client_refuses_calls_and_may_be_closed_again() -> None:
    client = Client(["127.0.0.1:7201"])

    client.close()
    client.close()

    with pytest.raises(Rejected, match="closed: make a new one"):
        client.status()


def test_ctrl_c_ends_the_wait_and_leaves_the_client_usable() -> None:
    with background() as peer, Client([peer.node.address]) as client:
        peer.node.script.append(stay_silent)

        def interrupt() -> None:
            peer.wait_for_requests(1)
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            client.create_transfer(transfer("t1"))
        thread.join(LIMIT_S)

        assert client.create_transfer(transfer("t2")).is_ok


def test_errors_reach_the_thread_that_called() -> None:
    with background() as peer, Client([peer.node.address]) as client:
        peer.node.usual = answer_with("rubbish")

        with pytest.raises(OutcomeUnknown, match="cannot be read"):
            client.create_transfer(transfer("t1"))
        with pytest.raises(NotCommitted, match="cannot be read"):
            client.lookup_accounts(["a"])
        with pytest.raises(Rejected, match="amount"):
            client.create_transfers([Transfer("t", "a", "b", 1.5)])

"""Files paid through a node that fails as told: every line once, none lost."""

import asyncio
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftpay.errors import ConfigError, OutcomeUnknown
from raftpay.model import Account, AccountFlag, Command, CreateAccounts
from raftpay.payment_files import Acknowledgement, Noun, PayOptions, PayRun, Summary, pay_file, worker_pool
from tests.payment_files.scripted_node import WAIT_S, Fate, ScriptedNode

LINES = 60


def payments(folder: Path, lines: int = LINES) -> Path:
    """alice pays bob 0.01, 0.02, 0.03 …"""
    path = folder / "payments.csv"
    rows = "".join(f"p{number},alice,bob,{number // 100}.{number % 100:02d},EUR\n" for number in range(1, lines + 1))
    path.write_text("id,debit_account,credit_account,amount,currency\n" + rows)
    return path


def opened(node: ScriptedNode) -> ScriptedNode:
    node.ledger.apply(Command(1, [CreateAccounts([Account("alice", "EUR"), Account("bob", "EUR")])]))
    return node


def options(path: Path, node: ScriptedNode, *, workers: int = 2, patience_s: float = WAIT_S) -> PayOptions:
    return PayOptions(path, [node.address], workers=workers, batch=5, patience_s=patience_s)


def paid_to_bob(node: ScriptedNode) -> int:
    (bob,) = node.ledger.lookup_accounts(["bob"])
    assert bob is not None
    return bob.credits_posted


def assert_paid_once(node: ScriptedNode, lines: int = LINES) -> None:
    assert len(node.created) == len(set(node.created)) == lines
    assert paid_to_bob(node) == lines * (lines + 1) // 2


class Paying:
    """A run in a thread of its own, so that the test can wait for the node meanwhile."""

    def __init__(self, wanted: PayOptions) -> None:
        self.notices: list[str] = []
        self.answers: list[Acknowledgement] = []
        self._noticed = threading.Condition()
        self.run = PayRun(wanted, on_notice=self._notice, on_acknowledged=self.answers.append)
        executor = ThreadPoolExecutor(1)
        self._summary = executor.submit(lambda: asyncio.run(self.run.pay()))
        executor.shutdown(wait=False)

    def _notice(self, text: str) -> None:
        with self._noticed:
            self.notices.append(text)
            self._noticed.notify_all()

    def wait_notice(self, part: str) -> None:
        with self._noticed:
            assert self._noticed.wait_for(lambda: any(part in notice for notice in self.notices), WAIT_S), part

    def summary(self) -> Summary:
        return self._summary.result(WAIT_S)


def test_a_file_is_paid_and_paying_it_again_pays_nothing(tmp_path: Path) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode()) as node:
        first = pay_file(options(path, node))
        again = pay_file(options(path, node))

        assert (first.created, first.exists, first.rejected, first.ending) == (LINES, 0, 0, "done")
        assert (again.created, again.exists, again.ending) == (0, LINES, "done_before")
        assert first.totals["EUR"].amount_minor == paid_to_bob(node)
        assert_paid_once(node)
    assert [found.name for found in tmp_path.iterdir()] == ["payments.csv"]


def test_accounts_are_loaded_the_same_way(tmp_path: Path) -> None:
    path = tmp_path / "accounts.csv"
    path.write_text("id,currency\n" + "".join(f"a{number},EUR\n" for number in range(12)) + "a3,USD\n")
    with ScriptedNode() as node:
        summary = pay_file(PayOptions(path, [node.address], noun=Noun.ACCOUNTS, batch=5))

        assert (summary.created, summary.rejected) == (12, 1)
        assert summary.first_rejections[0].line == 14
        assert summary.first_rejections[0].result == "exists_with_different_currency"
        assert node.ledger.account_count == 12


def test_one_worker_keeps_the_order_of_the_file(tmp_path: Path) -> None:
    # Each account can pay on only what it has received by the line before.
    path = tmp_path / "chain.csv"
    rows = "".join(f"p{number},a{number},a{number + 1},5.00,EUR\n" for number in range(40))
    path.write_text("id,debit_account,credit_account,amount,currency\n" + rows)
    limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    with ScriptedNode(lambda number: Fate.DROP_BEFORE if number % 5 == 0 else Fate.ANSWER) as node:
        accounts = [Account("a0", "EUR"), *(Account(f"a{number}", "EUR", flags=limit) for number in range(1, 41))]
        node.ledger.apply(Command(1, [CreateAccounts(accounts)]))

        summary = pay_file(PayOptions(path, [node.address], workers=1, batch=3))

    assert (summary.created, summary.rejected) == (40, 0)


@pytest.mark.parametrize("fate", [Fate.DROP_BEFORE, Fate.DROP_AFTER, Fate.UNKNOWN])
def test_several_workers_whose_requests_fail_pay_each_line_once_and_report_in_order(fate: Fate, tmp_path: Path) -> None:
    path = payments(tmp_path)
    path.write_text(path.read_text() + "".join(f"x{number},alice,nobody,1.00,EUR\n" for number in range(30)))
    with opened(ScriptedNode(lambda number: fate if number in (2, 5, 9) else Fate.ANSWER)) as node:
        summary = pay_file(options(path, node, workers=3))

        assert (summary.lines, summary.rejected, summary.ending) == (LINES + 30, 30, "done")
        assert_paid_once(node)
    rows = summary.report.read_text().splitlines()[1:]
    assert [int(row.partition(",")[0]) for row in rows] == list(range(LINES + 2, LINES + 32))


@pytest.mark.parametrize("fate", [Fate.DROP_BEFORE, Fate.DROP_AFTER, Fate.UNAVAILABLE, Fate.UNKNOWN])
def test_a_node_that_drops_or_refuses_now_and_then_costs_nothing(fate: Fate, tmp_path: Path) -> None:
    with opened(ScriptedNode(lambda number: fate if number % 3 == 0 else Fate.ANSWER)) as node:
        summary = pay_file(options(payments(tmp_path), node, workers=1))

        assert (summary.lines, summary.rejected, summary.ending) == (LINES, 0, "done")
        assert_paid_once(node)


@pytest.mark.parametrize("fate", [Fate.UNAVAILABLE, Fate.UNKNOWN])
def test_without_a_majority_the_run_ends_after_its_patience_and_can_be_resumed(fate: Fate, tmp_path: Path) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode(lambda number: Fate.ANSWER if number <= 3 else fate)) as node:
        paying = Paying(options(path, node, workers=1, patience_s=0.5))
        stopped = paying.summary()
        paid_before = len(node.created)
        node.script = lambda _: Fate.ANSWER
        resumed = pay_file(options(path, node))

        assert stopped.ending == "no_majority"
        # "unavailable" did not happen, but the last query may have been open when its time was up.
        assert stopped.may_have_happened or fate is Fate.UNAVAILABLE
        assert stopped.created == paid_before == 15
        assert "as the script says" in stopped.trouble
        assert any("the cluster has accepted nothing for" in notice for notice in paying.notices)
        assert (resumed.created, resumed.exists) == (LINES - paid_before, paid_before)
        assert_paid_once(node)


def test_where_nobody_listens_it_is_not_known_whether_the_file_was_paid_before(tmp_path: Path) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        host, port = bound.getsockname()
        with pytest.raises(OutcomeUnknown) as error:
            pay_file(PayOptions(payments(tmp_path), [f"{host}:{port}"], deadline_s=0.5, patience_s=0.5))

    assert str(error.value).startswith("this run sent nothing, and could not find out whether the file was paid")


def test_ctrl_c_while_the_event_loop_is_made_takes_effect_behind_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    made: list[asyncio.AbstractEventLoop] = []
    get_loop = asyncio.Runner.get_loop

    def interrupted(runner: asyncio.Runner) -> asyncio.AbstractEventLoop:
        signal.raise_signal(signal.SIGINT)
        made.append(get_loop(runner))
        return made[-1]

    monkeypatch.setattr(asyncio.Runner, "get_loop", interrupted)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            pay_file(PayOptions(payments(tmp_path), ["127.0.0.1:1"]))
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, before)

    assert len(made) == 1
    made[0].close()


def test_a_node_that_comes_back_within_patience_is_waited_for(tmp_path: Path) -> None:
    with opened(ScriptedNode(lambda number: Fate.UNAVAILABLE)) as node:
        paying = Paying(
            PayOptions(payments(tmp_path), [node.address], workers=2, batch=5, deadline_s=0.2, patience_s=WAIT_S)
        )
        paying.wait_notice("the cluster has accepted nothing for")

        node.script = lambda _: Fate.ANSWER
        summary = paying.summary()

        # An answer that comes after the short deadline of its query is asked for again, and then "exists".
        assert (summary.lines, summary.rejected, summary.ending) == (LINES, 0, "done")
        assert_paid_once(node)


def test_stop_waits_for_what_is_on_its_way_and_sends_no_more(tmp_path: Path) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode(lambda number: Fate.HOLD_BEFORE if number > 2 else Fate.ANSWER)) as node:
        paying = Paying(options(path, node, workers=1))
        node.wait(lambda: node.requests >= 3, "the third batch is on its way")

        paying.run.stop()
        node.release()
        summary = paying.summary()

        assert (summary.ending, summary.created, summary.may_have_happened) == ("stopped", 15, False)
        assert len(node.created) == 15
        node.wait(lambda: node.connections == 0, "the client has gone")


def test_a_run_that_is_stopped_with_no_answer_in_time_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_pool, "STOP_GRACE_S", 0.2)
    with opened(ScriptedNode(lambda number: Fate.HOLD_AFTER)) as node:
        paying = Paying(options(payments(tmp_path), node, workers=1))
        node.wait(lambda: node.requests >= 1, "the first batch is on its way")

        paying.run.stop()
        summary = paying.summary()

        assert (summary.ending, summary.created, summary.may_have_happened) == ("stopped", 0, True)
        node.wait(lambda: node.connections == 0, "the client has gone, with its batch unanswered")


def test_a_request_that_the_cluster_refuses_as_such_ends_the_run(tmp_path: Path) -> None:
    with opened(ScriptedNode(lambda number: Fate.INVALID)) as node, pytest.raises(ConfigError) as error:
        pay_file(options(payments(tmp_path), node, workers=1))

    assert "lines 2-6" in str(error.value)
    assert "as the script says" in str(error.value)


@pytest.mark.parametrize("before", [Fate.ANSWER, Fate.DROP_AFTER])
def test_who_pays_while_the_ledger_is_restored_is_told_to_run_it_again(tmp_path: Path, before: Fate) -> None:
    with (
        opened(ScriptedNode(lambda number: before if number == 1 else Fate.RESTORED)) as node,
        pytest.raises(OutcomeUnknown, match="run the same command again"),
    ):
        pay_file(options(payments(tmp_path), node, workers=1))


@pytest.mark.parametrize("fate", [Fate.RESTORED, Fate.UNAVAILABLE])
def test_a_file_is_paid_only_if_the_ledger_confirms_it_at_the_end(tmp_path: Path, fate: Fate) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode()) as node:

        def end(_number: int) -> Fate:
            # All lines are answered: next comes the record of the run's end.
            return fate if len(node.created) == LINES else Fate.ANSWER

        node.are_notes_scripted, node.script = True, end
        with pytest.raises(OutcomeUnknown, match=r"[Rr]un the same command again"):
            pay_file(options(path, node, workers=1, patience_s=0.5))
        node.script = lambda _: Fate.ANSWER
        again = pay_file(options(path, node))

        assert (again.ending, again.created, again.exists) == ("done", 0, LINES)


def test_nothing_is_sent_if_a_line_is_malformed(tmp_path: Path) -> None:
    path = payments(tmp_path)
    path.write_text(path.read_text() + "x,alice,bob,1.234,EUR\ny,alice,bob\n")
    with opened(ScriptedNode()) as node:
        with pytest.raises(ConfigError) as error:
            pay_file(PayOptions(path, [node.address]))

        assert f"has 2 malformed lines, and nothing was sent. The first is line {LINES + 2}: amount" in str(error.value)
        assert node.requests == 0


def test_answers_tell_when_and_how_much(tmp_path: Path) -> None:
    path = payments(tmp_path)
    path.write_text(path.read_text() + "x,alice,nobody,1.00,EUR\n")
    with opened(ScriptedNode()) as node:
        paying = Paying(options(path, node))
        summary = paying.summary()

    answers = paying.answers
    assert [answer.seconds for answer in answers] == sorted(answer.seconds for answer in answers)
    assert sum(answer.created for answer in answers) == LINES
    assert sum(answer.rejected for answer in answers) == 1
    assert answers[-1].position == answers[-1].size == path.stat().st_size
    assert 0 < summary.longest_gap_s <= summary.seconds
    assert summary.rate == pytest.approx((LINES + 1) / summary.seconds)


def test_accounts_are_not_called_opened_if_the_ledger_is_restored_meanwhile(tmp_path: Path) -> None:
    path = tmp_path / "accounts.csv"
    path.write_text("id,currency\n" + "".join(f"a{number},EUR\n" for number in range(4)))
    with (
        ScriptedNode(lambda number: Fate.RESTORED if number == 2 else Fate.ANSWER) as node,
        pytest.raises(OutcomeUnknown, match="lines that were confirmed may be missing"),
    ):
        pay_file(PayOptions(path, [node.address], noun=Noun.ACCOUNTS, batch=2))

"""A changed rule of the ledger comes with a new version of commands: what is in a log stays what it was."""

from itertools import chain

import msgspec
import pytest

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.replica.state_machine import COMMAND_VERSION, COMMAND_VERSION_MIN, LedgerStateMachine
from raftpay.model import (
    Account,
    Command,
    CreateAccounts,
    CreateTransactions,
    CreateTransferResult,
    CreateTransfers,
    Transfer,
    TransferFlag,
)
from tests.core.ledger.recording import new_ledger, played, read

VERSIONS = range(COMMAND_VERSION_MIN, COMMAND_VERSION + 1)


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_recorded_commands_have_the_results_and_the_ledger_that_they_had(version: int) -> None:
    for number, run in enumerate(read(version)):
        steps = played((step.payload for step in run), new_ledger())

        for place, (step, recorded) in enumerate(zip(steps, run, strict=True)):
            assert step == recorded, f"version {version}, run {number}, command {place}"


@pytest.mark.parametrize("version", VERSIONS)
def test_the_rules_give_the_recorded_results_and_the_last_ledger_of_each_run(version) -> None:
    for run in read(version):
        ledger = new_ledger()
        machine = LedgerStateMachine(ledger)
        for index, step in enumerate(run, 1):
            assert [(one.timestamp, list(one.results)) for one in machine.apply(index, step.payload)] == step.results

        assert ledger.state_digest().startswith(run[-1].digest.hex())


@pytest.mark.parametrize("version", VERSIONS)
def test_the_record_has_every_kind_of_result(version: int) -> None:
    found = set()
    for step in chain.from_iterable(read(version)):
        command = msgspec.msgpack.decode(step.payload[1:], type=Command)
        for request, (_, results) in zip(command.requests, step.results, strict=True):
            found.update(results if isinstance(request, CreateTransfers | CreateTransactions) else ())

    lasts = {4: CreateTransferResult.CONDITION_NOT_MET, **dict.fromkeys((5, 6, 7, 8), max(CreateTransferResult))}
    last = lasts.get(version, CreateTransferResult.EXCEEDS_DEBITS)
    assert found == set(range(last + 1))


def test_what_was_entered_with_version_1_is_recognised_when_it_is_sent_again() -> None:
    """A retry may come after the upgrade: it must not be told that the id is another transfer's."""
    accounts = CreateAccounts([Account("a", "EUR"), Account("b", "EUR")])
    hold = Transfer("hold", "a", "b", 5, flags=TransferFlag.PENDING, reference="INV-7", code=3)
    post = Transfer("post", "", "", None, flags=TransferFlag.POST_PENDING, target_id="hold")
    back = Transfer("back", "", "", None, flags=TransferFlag.REVERSAL, target_id="post")
    ledger = Ledger()
    ledger.apply(Command(1, [accounts, CreateTransfers([hold, post, back])]), version=1)

    (again,) = ledger.apply(Command(100, [CreateTransfers([hold, post, back])]))

    assert again.results == [CreateTransferResult.EXISTS] * 3
    assert [transfer and transfer.reference for transfer in ledger.lookup_transfers(["post", "back"])] == ["", ""]

"""The methods of AsyncClient that write to the ledger: accounts, transfers, transactions and currency units.

Those that create something end in an ItemCreation (creation.py), which batches, sends and retries. The others, such as
`operate`, send a request of their own through `ClientCore._ask`.
"""

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from datetime import date
from functools import partial
from typing import Any, Final, Unpack, cast
from uuid import UUID

from msgspec.msgpack import Decoder
from msgspec.structs import replace

from raftpay.client.arguments import Creatable, check_deadline, invalid, member_of
from raftpay.client.core import ClientCore
from raftpay.client.creation import ItemCreation, check_known, unknown_after
from raftpay.client.ids import new_id
from raftpay.client.outcomes import OPERATOR_RESULTS, Outcome, Outcomes
from raftpay.client.transactions import TransactionOutcome, TransactionOutcomes, closing_legs, end_holds
from raftpay.errors import ClientError, OutcomeUnknown, Rejected
from raftpay.model import (
    Account,
    CreateAccountResult,
    CreateTransferResult,
    FreezeOnly,
    OperatorAction,
    OperatorResult,
    Transaction,
    Transfer,
)
from raftpay.model import protocol as rows
from raftpay.model.flags import FORCED, POST, VOID
from raftpay.model.freezes import FREEZE_ACTIONS, UNTIL_UPGRADED, combined_freeze, operate_complaint
from raftpay.model.protocol import Operations
from raftpay.model.results import Result, SettingResult
from raftpay.model.types import Id, TransferDetails

# What follows a write in the same call gets at least this much time, even if the write has used up the deadline.
_WAIT_S_MIN: Final = 0.001


class WriteMethods(ClientCore):
    async def create_accounts(
        self, accounts: Sequence[Account], *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcomes[CreateAccountResult]:
        """Open accounts, and return one Outcome for each, in order. Sending the same accounts again gives `exists`.

        More than 8,190 accounts are sent in several requests, which keep their order.

        sent_before: as for create_transfers.
        """
        return await self._create(self.account_creation, accounts, deadline_s, sent_before=sent_before)

    async def create_transfers(
        self,
        transfers: Sequence[Transfer],
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
    ) -> Outcomes[CreateTransferResult]:
        """Make transfers, and return one Outcome for each, in order. Sending the same transfers again gives `exists`.

        More than 8,190 transfers are sent in several requests, which keep their order, so each transfer can build on
        those before it. Such a long list is Rejected if any transfer is LINKED or IMPORTED, because these flags apply
        within one request.

        The retry of a hold that has ended without paying anything is refused, as described for `hold`.

        sent_before: pass True if another process or an earlier run may have sent some of these ids, as when a task
            is retried. The call then raises OutcomeUnknown instead of NotCommitted or Rejected, and its `rejection`
            tells the two apart.
        wait_for_backup: pass True to return only when the results are in the backup target too, so that no failover
            can lose them. The deadline includes that wait. See the method `wait_for_backup`.
        """
        return await self._create(
            self.transfer_creation, transfers, deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
        )

    async def create_account(
        self, account: Account, *, deadline_s: float | None = None, sent_before: bool = False
    ) -> Outcome[CreateAccountResult]:
        """Open one account."""
        return (await self.create_accounts([account], deadline_s=deadline_s, sent_before=sent_before))[0]

    async def create_transfer(
        self,
        transfer: Transfer,
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
    ) -> Outcome[CreateTransferResult]:
        """Make one transfer. Concurrent calls from many tasks share requests."""
        return (
            await self.create_transfers(
                [transfer], deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
            )
        )[0]

    async def hold(
        self,
        id: Id,
        debit_account: Id,
        credit_account: Id,
        amount: int,
        *,
        timeout_s: int,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
        **details: Unpack[TransferDetails],
    ) -> Outcome[CreateTransferResult]:
        """Reserve an amount until it is captured or voided. It expires after `timeout_s` seconds; 0 means never.

        A retry gives `exists` if the hold is still open, or if any of it was captured. If it has ended without paying
        anything, the outcome is false: `pending_transfer_expired` or `pending_transfer_already_voided`.
        """
        transfer = Transfer.hold(id, debit_account, credit_account, amount, timeout_s=timeout_s, **details)
        return await self.create_transfer(
            transfer, deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
        )

    async def capture(
        self,
        id: Id,
        hold_id: Id,
        amount: int | None = None,
        *,
        keep_rest: bool = False,
        forced: bool = False,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
        **details: Unpack[TransferDetails],
    ) -> Outcome[CreateTransferResult]:
        """Capture all of a hold, or `amount` of it. `id` is a new id for the capture itself.

        The rest of the hold is released, unless `keep_rest` is set.

        forced: if True, the amount may exceed the hold, and no limit or freeze declines it. It needs the right "force".
            A hold that has expired cannot be captured even so: make a forced transfer instead.
        """
        transfer = Transfer.capture(id, hold_id, amount, keep_rest=keep_rest, forced=forced, **details)
        return await self.create_transfer(
            transfer, deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
        )

    async def void(
        self,
        id: Id,
        hold_id: Id,
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
        **details: Unpack[TransferDetails],
    ) -> Outcome[CreateTransferResult]:
        """Release what a hold still reserves. `id` is a new id for the void itself."""
        transfer = Transfer.void(id, hold_id, **details)
        return await self.create_transfer(
            transfer, deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
        )

    async def refund(
        self,
        id: Id,
        transfer_id: Id,
        amount: int | None = None,
        *,
        forced: bool = False,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
        **details: Unpack[TransferDetails],
    ) -> Outcome[CreateTransferResult]:
        """Send back all of a transfer or capture, or `amount` of it. `id` is a new id for the refund itself.

        forced: if True, no limit or freeze declines it. It needs the right "force".
        """
        transfer = Transfer.refund(id, transfer_id, amount, forced=forced, **details)
        return await self.create_transfer(
            transfer, deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
        )

    async def create(
        self,
        request: Account | Transfer | Transaction,
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
    ) -> Outcome[CreateAccountResult | CreateTransferResult]:
        """Send one account, transfer or transaction, such as one that `from_json` has read from your outbox."""
        if isinstance(request, Account) and wait_for_backup:
            return (await self._create_backed_up_account(request, deadline_s, sent_before=sent_before))[0]
        if isinstance(request, Account):
            return await self.create_account(request, deadline_s=deadline_s, sent_before=sent_before)
        if isinstance(request, Transaction):
            return await self.create_transaction(
                request, deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
            )
        return await self.create_transfer(
            request, deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
        )

    async def create_transactions(
        self,
        transactions: Sequence[Transaction],
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
    ) -> TransactionOutcomes:
        """Make transactions, in order. In each, either all legs take effect or none does. A retry gets the same answer.

        The exception is a transaction of nothing but holds, which have all ended without paying: see `hold`.

        sent_before, wait_for_backup: as for create_transfers.
        """
        outcomes = await self._create(
            self.transaction_creation,
            transactions,
            deadline_s,
            sent_before=sent_before,
            wait_for_backup=wait_for_backup,
        )
        return cast(TransactionOutcomes, outcomes)

    async def create_transaction(
        self,
        transaction: Transaction,
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
        wait_for_backup: bool = False,
    ) -> TransactionOutcome:
        """Make one transaction. Concurrent calls share requests."""
        return (
            await self.create_transactions(
                [transaction], deadline_s=deadline_s, sent_before=sent_before, wait_for_backup=wait_for_backup
            )
        )[0]

    async def wait_for_backup(self, *, deadline_s: float | None = None) -> None:
        """Return once every write that was acknowledged to this client is in the backup target.

        Any failure raises OutcomeUnknown, because those writes are in the ledger, but a failover may still lose them.
        With a synchronous backup there is nothing to wait for.
        """
        try:
            await self._ask(Operations.wait_for_backup, rows.Request(), deadline_s=deadline_s)
        except ClientError as error:
            what = "the ledger has answered, but the answer is not known to be in the backup"
            raise unknown_after(what, _cause_of(error)) from _cause_of(error)

    def _create[Item: Creatable, ResultKind: Result](
        self,
        creation: ItemCreation[Item, ResultKind],
        items: Sequence[Item],
        deadline_s: float | None,
        *,
        sent_before: bool,
        wait_for_backup: bool = False,
    ) -> Coroutine[Any, Any, Outcomes[ResultKind]]:
        if wait_for_backup:
            return self._create_backed_up(creation, items, deadline_s, sent_before=sent_before)
        return creation.create(items, deadline_s, sent_before=sent_before)

    async def _create_backed_up_account(
        self, account: Account, deadline_s: float | None, *, sent_before: bool
    ) -> Outcomes[CreateAccountResult]:
        return await self._create_backed_up(self.account_creation, [account], deadline_s, sent_before=sent_before)

    async def _create_backed_up[Item: Creatable, ResultKind: Result](
        self,
        creation: ItemCreation[Item, ResultKind],
        items: Sequence[Item],
        deadline_s: float | None,
        *,
        sent_before: bool,
    ) -> Outcomes[ResultKind]:
        """Create the items, and then wait for the backup within the same deadline."""
        clock = asyncio.get_running_loop().time
        began_s = clock()
        outcomes = await creation.create(items, deadline_s, sent_before=sent_before)
        try:
            await self.wait_for_backup(deadline_s=max(_WAIT_S_MIN, began_s + self._deadline(deadline_s) - clock()))
        except BaseException:
            # The items are in the ledger, but the caller gets no results. No later error may say they had no effect.
            creation.mark_in_doubt(items)
            raise
        return outcomes

    async def reverse_transaction(
        self,
        transaction_id: Id,
        target_id: Id,
        metadata: dict[str, str] | None = None,
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
    ) -> TransactionOutcome:
        """Undo all legs of the transaction `target_id` atomically, with a new transaction named `transaction_id`."""
        reversal = Transaction(transaction_id, metadata=metadata, reverses=target_id)
        return await self.create_transaction(reversal, deadline_s=deadline_s, sent_before=sent_before)

    async def post_transaction(
        self,
        transaction_id: Id,
        target_id: Id,
        metadata: dict[str, str] | None = None,
        *,
        value_date: date | None = None,
        forced: bool = False,
        deadline_s: float | None = None,
        sent_before: bool = False,
    ) -> TransactionOutcome:
        """Capture all open holds of the transaction `target_id` in full, with a new transaction.

        If one of its holds has expired or was voided, none is captured. To capture only some, make a transaction with a
        POST_PENDING leg for each of them.

        forced: if True, capture even if an account is frozen.
        """
        flags = POST | FORCED if forced else POST
        # This leg is a template without id, accounts or amount. `end_holds` copies it for each open hold.
        leg = Transfer("", "", "", None, flags=flags, target_id=target_id, value_date=value_date)
        return await self._end_holds(
            Transaction(transaction_id, [leg], [], metadata), deadline_s, sent_before=sent_before
        )

    async def void_transaction(
        self,
        transaction_id: Id,
        target_id: Id,
        metadata: dict[str, str] | None = None,
        *,
        deadline_s: float | None = None,
        sent_before: bool = False,
    ) -> TransactionOutcome:
        """Release the open holds of the transaction `target_id`, with a new transaction. Captured amounts stay paid."""
        leg = Transfer("", "", "", None, flags=VOID, target_id=target_id)
        return await self._end_holds(
            Transaction(transaction_id, [leg], [], metadata), deadline_s, sent_before=sent_before
        )

    async def _end_holds(
        self, request: Transaction, deadline_s: float | None, *, sent_before: bool
    ) -> TransactionOutcome:
        look_up = partial(self._look_up, Operations.lookup_transactions, read="linearizable")
        return await end_holds(
            self.transaction_creation, look_up, request, self._deadline(deadline_s), sent_before=sent_before
        )

    async def close_account(
        self,
        transaction_id: Id,
        account_id: Id,
        *,
        credit_account: Id,
        metadata: dict[str, str] | None = None,
        deadline_s: float | None = None,
        sent_before: bool = False,
    ) -> TransactionOutcome:
        """Pay an account's balance to `credit_account`, and close the account permanently.

        Both happen in one transaction, whose first leg is the payout. The caller needs the access right "force". An
        overdrawn account, or one with open holds, is refused.
        """
        legs = closing_legs(transaction_id, account_id=account_id, credit_account=credit_account)
        return await self.create_transaction(
            Transaction(transaction_id, legs, [], metadata), deadline_s=deadline_s, sent_before=sent_before
        )

    async def update_account(
        self, account_id: Id, metadata: Mapping[str, str | None], *, deadline_s: float | None = None
    ) -> Outcome[OperatorResult]:
        """Set keys of an account's metadata. A value of None removes its key, and keys not named are unchanged.

        This raises OutcomeUnknown instead of retrying a change that may have happened, because it has no id.
        """
        pairs = dict(metadata) if isinstance(metadata, Mapping) else metadata
        return _operator_outcome(
            await self._ask(Operations.update_account, rows.AccountUpdate(account_id, pairs), deadline_s=deadline_s)
        )

    async def operate(
        self,
        action: OperatorAction | str,
        account_id: Id,
        overdraft_limit: int = 0,
        *,
        only: FreezeOnly = "",
        reason: str = "",
        id: Id | None = None,
        deadline_s: float | None = None,
    ) -> Outcome[OperatorResult]:
        """Freeze or unfreeze an account, or change its overdraft limit (minor units).

        A freeze only adds to an earlier one, and only an unfreeze allows a direction again.

        only: "debits" or "credits" to freeze or unfreeze only that direction. While only one direction is frozen, open
            holds can be captured.
        reason: why the account is frozen, in up to 140 characters. The account, the audit log and the event show it.
        id: the id of a freeze or an unfreeze, unique within the account. By default it is a new one. Sending it again
            changes nothing, and gives `exists` with the original's timestamp. Pass it if you retry the call yourself.

        A change of the limit has no id, so a retry could undo a later change. If it may have happened, the call
        therefore raises OutcomeUnknown at once. Look up the account before you send it again.
        """
        action = member_of(OperatorAction, action, "action")
        given_id = str(id) if isinstance(id, UUID) else id
        if complaint := operate_complaint(action, only, reason, given_id):
            raise invalid(*complaint)
        request = rows.OperateRequest(action, account_id, overdraft_limit, only, reason, given_id or "")
        return _operator_outcome(await self._operate(request, deadline_s))

    async def _operate(
        self,
        request: rows.OperateRequest,
        deadline_s: float | None = None,
        variant: tuple[str, Decoder[Any]] | None = None,
    ) -> Any:  # The reply is Any because `variant` decides its type.
        """Send the request, and return the reply. A freeze or an unfreeze without an id gets a new one.

        A cluster that still has a node of 0.14.0 takes no id, and is sent the request without one where that cannot
        lift a freeze unnoticed.
        """
        ask = partial(self._ask, Operations.operate, variant=variant)
        if request.action not in FREEZE_ACTIONS:
            return await ask(request, deadline_s=deadline_s)
        deadline_s = self._deadline_s if deadline_s is None else check_deadline(deadline_s)
        clock = asyncio.get_running_loop().time
        ends_s = clock() + deadline_s
        id_ = request.id or new_id()
        try:
            return await ask(replace(request, id=id_), deadline_s=deadline_s)
        except (OutcomeUnknown, Rejected) as error:
            # A cluster that takes no id now cannot have taken an earlier attempt with one.
            if not isinstance(cause := _cause_of(error), Rejected) or cause.code != "unsupported":
                if isinstance(error, OutcomeUnknown) and not request.id:
                    error.args += (f"Its id is {id_}",)
                raise
        _check_needs_no_upgrade(request)
        if request.action is OperatorAction.FREEZE:
            lookup = rows.LookupRequest([request.account_id])
            left_s = max(ends_s - clock(), _WAIT_S_MIN)
            (account,) = await self._ask(Operations.lookup_accounts, lookup, read="linearizable", deadline_s=left_s)
            only, reason = combined_freeze(account, request.only, request.reason)
            request = replace(request, only=only, reason=reason)
        return await ask(replace(request, id=""), deadline_s=max(ends_s - clock(), _WAIT_S_MIN))

    async def set_unit(
        self, code: str, decimals: int, *, in_use: bool = False, deadline_s: float | None = None
    ) -> None:
        """Record the number of decimals (0 to 18) of a custom currency such as USDC. Safe to repeat.

        in_use: pass True to record them although `code` already has accounts. No stored amount changes, so with 2
            decimals, what has read as 1500 reads as 15.00 from then on.

        Raises Rejected if a different number is already recorded for `code`, if it has accounts and `in_use` is not
        set, or if it has amounts in a closed period.
        """
        request = rows.NewUnit(code, decimals, in_use)
        _, refusal = await self._ask(Operations.set_unit, request, deadline_s=deadline_s)
        if refusal == SettingResult.CONFLICT:
            raise invalid("decimals", f"{code} has others, which never change: see `raftpay unit list`")
        if refusal:
            raise Rejected("the ledger has 4,096 units, and records no more", code="limit")


def _check_needs_no_upgrade(request: rows.OperateRequest) -> None:
    """Raise Rejected for an unfreeze that a cluster without command version 8 cannot carry out as it was asked."""
    if request.action is not OperatorAction.UNFREEZE or not (request.only or request.id):
        return
    if request.only:
        field, lack = "only", "be limited to one direction. Nothing was changed. Finish the upgrade first"
    else:
        field, lack = "id", "have an id, so a retry could lift a later freeze. Finish the upgrade, or leave the id out"
    raise Rejected(f"{field}: {UNTIL_UPGRADED}, an unfreeze cannot {lack}", code="unsupported", field=field)


def _cause_of(error: ClientError) -> ClientError:
    """Return the Rejected that has ended the retries of a call in doubt, if there is one, or else `error` itself."""
    if isinstance(error, OutcomeUnknown) and error.rejection is not None:
        return error.rejection
    return error


def _operator_outcome(reply: tuple[int, int]) -> Outcome[OperatorResult]:
    timestamp, number = reply
    check_known(OPERATOR_RESULTS, bytes([number]))
    return Outcome(OPERATOR_RESULTS.members[number], timestamp)

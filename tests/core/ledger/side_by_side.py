"""Two real ledgers and the model, fed the same commands and asked the same queries: what differs fails at once.

The first ledger has its old rows sealed and dropped, whenever the dice say so, and is restored from images of itself;
the second keeps all its life in memory. Everything that they answer must be the same, down to the cursors.
"""

from collections import Counter
from random import Random
from typing import Any, NamedTuple

import msgspec

from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.ledger.snapshot.writer import LedgerSnapshot
from raftpay.model import (
    AUDIT_ACCOUNT,
    TIME_MAX,
    Account,
    AccountFlag,
    AccountQuery,
    AccountsQuery,
    AuditEvent,
    Command,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Operate,
    OperatorAction,
    TransferQuery,
    UpdateAccount,
)
from raftpay.model.types import COMMAND_VERSION, ChangeFreeze
from raftpay.server.writes.write_replies import find_receipts
from tests.core.ledger.model import LedgerModel
from tests.core.ledger.model_cards import FORCED
from tests.core.ledger.model_state import BALANCES
from tests.core.ledger.random_commands import CommandMaker
from tests.core.ledger.real import Real, pages
from tests.core.ledger.sealed_in_memory import SealedInMemory

PREFIXES = {CreateAccounts: "account", CreateTransfers: "transfer", Operate: "operator"}
PREFIXES |= {CreateTransactions: "transfer", UpdateAccount: "operator", AuditEvent: "access"}
# Of the many instants in a history so many are asked about.
TIMES_MAX = 20


class Kept(NamedTuple):
    """An image that was taken, and what was true at that moment."""

    snapshot: LedgerSnapshot
    digest: str
    command_count: int
    is_of_second: bool


class SideBySide:
    """The second real ledger gets each command as it comes out of the log: encoded and decoded."""

    def __init__(self, sizes: WindowSizes, *, version: int = COMMAND_VERSION) -> None:
        self.sizes, self.version = sizes, version
        self.model = LedgerModel(version)
        self.real = Real(sizes, page_limit=3, sealed=SealedInMemory(sizes.first_number), version=version)
        self.second = Real(sizes, version=version)
        self.commands: list[Command] = []
        self.counts: Counter[str] = Counter()
        # Images of ledgers which then went on.
        self.snapshots: list[Kept] = []
        # Accounts whose limit was forced.
        self.cut: set[str] = set()

    def apply(self, command: Command) -> None:
        self.commands.append(command)
        expected = self.model.apply(command)
        assert (found := self.real.apply(command)) == expected, (found, expected, command)
        assert self.second.apply(msgspec.msgpack.decode(msgspec.msgpack.encode(command), type=Command)) == expected
        assert self.real.receipts == self.second.receipts == self.model.receipts
        for request, (_, names) in zip(command.requests, expected, strict=True):
            is_freeze = isinstance(request, AuditEvent) and isinstance(request.change, ChangeFreeze)
            self.counts.update(f"{'operator' if is_freeze else PREFIXES[type(request)]} {name}" for name in names)
            if isinstance(request, Operate) and request.action is OperatorAction.FORCE_OVERDRAFT_LIMIT:
                self.cut.add(request.account_id)
        self.check_state()

    def restore(self) -> None:
        """The first ledger goes on from an image of itself; one of each is kept for later."""
        snapshot = self.real.ledger.snapshot()
        for kept, is_of_second in ((snapshot, False), (self.second.ledger.snapshot(), True)):
            digest = self.second.ledger.state_digest()
            self.snapshots.append(Kept(kept, digest, len(self.commands), is_of_second))
        self.real.restore(b"".join(snapshot.chunks()))
        self.check_state()

    def drop(self, dice: Random) -> None:
        """Some more of the first ledger's history is sealed; sometimes it is dropped, sometimes later."""
        self.real.seal(dice.choice((0, 1, 1, 2, 100)))
        if dice.randrange(3):
            self.real.drop()
        self.counts["segments dropped"] = max(
            self.counts["segments dropped"], self.real.ledger._window.boundaries[0].number
        )
        self.check_state()

    def check_snapshots(self) -> None:
        """Images show their moment, whatever the ledger did afterwards; and what followed leads from there to now.

        By now more is sealed than the ledger of that moment had dropped, or even applied.
        """
        for kept in self.snapshots[-4:]:
            sealed = None if kept.is_of_second else self.real.sealed
            again = Real(self.sizes, sealed=sealed, version=self.version)
            again.ledger.load(kept.snapshot.chunks())()
            assert again.ledger.state_digest() == kept.digest
            for command in self.commands[kept.command_count :]:
                again.apply(command)
                if not kept.is_of_second:
                    again.drop()
            assert again.ledger.state_digest() == self.second.ledger.state_digest()

    def tell(self, maker: CommandMaker) -> None:
        """Tells the maker of commands what there is to hit."""
        state = self.model.state
        maker.time = self.model.time
        maker.next_expiry = state.next_expiry()
        maker.created = [one for one in state.transfers.values() if one.debit_account != AUDIT_ACCOUNT]
        maker.pending = list(state.holds_still_open())
        if state.accounts:
            maker.last_account = [one for one in state.accounts.values() if one.currency != "XXX"][-1]

    # What must hold after each command.

    def check_state(self) -> None:
        model, real = self.model.state, self.real.state
        assert self.real.time == self.model.time
        assert real.next_expiry() == model.next_expiry()
        assert real.counts() == model.counts()
        accounts = [*model.accounts, "nobody", ""]
        assert self.real.ledger.lookup_accounts(accounts) == [model.lookup_account(account) for account in accounts]
        transfers = [*model.transfers, *model.failed, *model.transactions, "nothing", ""]
        assert in_full(self.real.ledger.lookup_transfers(transfers)) == in_full(map(model.lookup_transfer, transfers))
        made = {id_: one.receipt for id_, one in list(model.transactions.items())[-2:]} | dict(
            list(model.failed.items())[-4:]
        )
        assert run_slices(find_receipts(self.real.ledger, list(made), "")) == list(made.values())
        assert real.trial_balance() == model.trial_balance()
        assert self.real.ledger.state_digest() == self.second.ledger.state_digest()
        self.check_ledger_balances()

    def check_ledger_balances(self) -> None:
        for line in self.real.state.trial_balance():
            assert line.debits_posted == line.credits_posted
            assert line.debits_pending == line.credits_pending
        forced = [t for t in self.model.state.transfers.values() if t.flags & FORCED]
        beyond = {account for t in forced for account in (t.debit_account, t.credit_account)} | self.cut
        for record in self.real.state.list_accounts(AccountsQuery()):
            balances = {name: getattr(record, name) for name in BALANCES}
            assert all(0 <= balance < 2**63 for balance in balances.values())
            if record.id in beyond:
                continue
            debits = record.debits_pending + record.debits_posted
            credits_ = record.credits_pending + record.credits_posted
            if record.flags & AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS:
                assert debits <= record.credits_posted + record.overdraft_limit
            if record.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS:
                assert credits_ <= record.debits_posted

    # Queries.

    def ask(self, dice: Random) -> None:
        """One query of each kind, with filters by chance."""
        model, real = self.model.state, self.real.state
        times = [0, self.model.time, *(t.timestamp + dice.choice((-1, 0, 1)) for t in model.transfers.values())]
        account = dice.choice([*model.accounts, "nobody"])
        span = {"time_from": dice.choice(times)} if dice.randrange(3) == 0 else {}
        span |= {"time_to": dice.choice(times)} if dice.randrange(3) == 0 else {}
        code = dice.choice((None, None, 0, 1, 2))
        newest_first = dice.choice((False, True))
        direction = dice.choice(("", "debit", "credit"))
        query = AccountQuery(account, code=code, direction=direction, newest_first=newest_first, **span)
        assert real.account_transfers(query) == model.account_transfers(query), query
        assert real.account_balances(query) == model.account_balances(query), query
        for holder in (account, ""):
            assert in_full(real.open_holds(holder)) == in_full(model.open_holds(holder)), holder
        self.check_pages(dice, "account_transfers", query)
        self.check_pages(dice, "account_balances", query)
        search = TransferQuery(
            reference=dice.choice((None, "", "r", "rent")),
            currency=dice.choice((None, None, "EUR", "USD")),
            code=code,
            newest_first=newest_first,
            metadata=dice.choice((None, None, {"order": "7"})),
            **span,
        )
        assert real.query_transfers(search) == model.query_transfers(search), search
        self.check_pages(dice, "query_transfers", search)
        listing = AccountsQuery(
            prefix=dice.choice(("", "", "m", "la", "nobody")),
            currency=dice.choice((None, "EUR", "USD")),
            status=dice.choice((None, "open", "frozen", "closed")),
            metadata=dice.choice((None, None, {"order": "7"})),
        )
        assert real.list_accounts(listing) == model.list_accounts(listing), listing
        time = dice.choice([*times, 1, *(a.timestamp + dice.choice((-1, 0)) for a in model.accounts.values())])
        assert real.balance_at(account, time) == model.balance_at(account, time), (account, time)

    def check_pages(self, dice: Random, method: str, query: Any) -> None:
        """Page by page the same from both ledgers, while the first drops rows between two pages."""
        limit = dice.choice((1, 2, 3, 5))
        of_second = pages(getattr(self.second.ledger, method), query, limit)
        for page in pages(getattr(self.real.ledger, method), query, limit):
            assert page == next(of_second), query
            if not dice.randrange(4):
                self.drop(dice)
        assert next(of_second, None) is None

    def ask_everything(self) -> None:
        """The whole history of each account, in both directions of reading, and its balances at each instant."""
        model, real = self.model.state, self.real.state
        digest = self.real.ledger.state_digest()
        for newest_first in (False, True):
            search = TransferQuery(newest_first=newest_first)
            assert real.query_transfers(search) == model.query_transfers(search)
            for account in model.accounts:
                query = AccountQuery(account, newest_first=newest_first)
                assert real.account_transfers(query) == model.account_transfers(query)
                assert real.account_balances(query) == model.account_balances(query)
        times = sorted({record.timestamp + i for _, record in model.history for i in (-1, 0)})
        for time in times[:: 1 + len(times) // TIMES_MAX]:
            for search in (TransferQuery(time_from=time), TransferQuery(time_to=time, newest_first=True)):
                assert real.query_transfers(search) == model.query_transfers(search)
        for account in model.accounts:
            assert [real.balance_at(account, t) for t in times] == [model.balance_at(account, t) for t in times]
        assert self.real.ledger.state_digest() == digest, "a query changed the state"

    # Digests.

    def check_replay(self, dice: Random) -> None:
        """The same log again gives the same digest, and queries on the way are answered alike."""
        again = Real(self.sizes, version=self.version)
        restarted = Real(self.sizes, sealed=self.real.sealed, version=self.version)
        for command in self.commands:
            # The one that starts again with all that was sealed before, and drops as soon as it can.
            assert again.apply(command) == restarted.apply(command)
            restarted.drop()
            if not dice.randrange(8):
                time = dice.choice(self.model.state.history)[1].timestamp if self.model.state.history else 1
                for account in self.model.state.accounts:
                    assert restarted.state.balance_at(account, time) == again.state.balance_at(account, time)
                search = TransferQuery(time_from=time, time_to=dice.choice((time, TIME_MAX)))
                assert restarted.state.query_transfers(search) == again.state.query_transfers(search)
        assert again.ledger.state_digest() == restarted.ledger.state_digest() == self.real.ledger.state_digest()

    def check_fork(self, dice: Random) -> None:
        """A log that differs in one item gives another digest wherever the model says that the ledgers differ."""
        changed = dice.randrange(len(self.commands))
        fork, model = Real(self.sizes, version=self.version), LedgerModel(self.version)
        for i, command in enumerate(self.commands):
            if i == changed:
                command = with_one_item_changed(command, dice)
            assert fork.apply(command) == model.apply(command)
        is_same = contents(model) == contents(self.model)
        assert is_same or fork.ledger.state_digest() != self.real.ledger.state_digest()


def in_full(records: Any) -> list[Any]:
    """With the figures that `==` ignores. The model has none for continuations."""
    return [one if one is None or one.is_successor else msgspec.structs.astuple(one) for one in records]


def contents(model: LedgerModel) -> tuple[object, ...]:
    state = model.state
    accounts = [(a, state.limit(a.id), state.frozen.get(a.id)) for a in state.accounts.values()]
    return accounts, state.transfers, state.ended, state.failed, state.makers, state.metadata


def with_one_item_changed(command: Command, dice: Random) -> Command:
    """Another code, reference, limit or action; a sweep becomes a freeze."""
    requests = list(command.requests)
    places = [
        i
        for i, request in enumerate(requests)
        if isinstance(request, Operate | UpdateAccount) or getattr(request, "items", None)
    ]
    if not places:
        return msgspec.structs.replace(command, requests=[Operate(OperatorAction.FREEZE, "b")])
    place = dice.choice(places)
    request = requests[place]
    if isinstance(request, Operate | UpdateAccount | CreateTransactions):
        requests[place] = Operate(OperatorAction.FREEZE, "b")
    else:
        items = list(request.items)
        i = dice.randrange(len(items))
        if isinstance(items[i], Account) or dice.randrange(2):
            items[i] = msgspec.structs.replace(items[i], code=(items[i].code + 1) % 3)
        else:
            items[i] = msgspec.structs.replace(items[i], reference=items[i].reference[:9] + "!")
        requests[place] = type(request)(items, request.by)
    return msgspec.structs.replace(command, requests=requests)

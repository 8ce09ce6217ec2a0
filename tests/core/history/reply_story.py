"""Random requests and queries of all kinds. It runs on 0.12.0 too, whose replies test_replies.py has recorded."""

import re
from collections.abc import Generator
from hashlib import sha256
from random import Random
from uuid import UUID

from msgspec import Raw, msgpack, structs

from raftpay.core.ledger.slices import run_slices
from raftpay.model import (
    TIME_MAX,
    Account,
    AccountQuery,
    Command,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Transaction,
    Transfer,
)
from raftpay.model.flags import REVERSAL
from raftpay.model.internal_accounts import FILES_ACCOUNT
from raftpay.model.protocol import BalanceAt, HistoryRequest, LookupRequest, Operations
from raftpay.model.types import AUDIT_ACCOUNT, COMMAND_VERSION, AuditEvent, UpdateAccount
from raftpay.server.queries.ledger_queries import QUERIES, QueryContext
from tests.core.history.account_pages import NAMES, transfer
from tests.core.history.histories import CALLERS, CODES, PAIRS, REFERENCES

QUIET = ("quiet", "late", FILES_ACCOUNT, "unused")
ASKED = (*NAMES, *NAMES, *QUIET, AUDIT_ACCOUNT, "nobody")


def reply_of(ledger, operation, request, prefix=""):
    """The bytes that a node sends."""
    reply = QUERIES[operation].answer(ledger, QueryContext(0, prefix=prefix), request)
    return msgpack.encode(run_slices(reply) if isinstance(reply, Generator) else reply)


def digest_of(replies):
    """Of (query, reply) pairs. It leaves out the statuses in pages, because 0.12.0 had wrong ones for changed holds.

    It also leaves out the two empty fields of a freeze, which make an account a map of 16 fields instead of 14. A null
    overdraft limit counts as the 0 that was recorded for it, and a hold's `last_amount` is left out.
    """
    digest = sha256()
    for (operation, _, _), sent in replies:
        reply = sent.replace(b"\xabfreeze_only\xa0\xadfreeze_reason\xa0", b"")
        reply = reply.replace(b"\xde\x00\x10\xa2id", b"\x8e\xa2id") if reply != sent else reply
        reply = reply.replace(b"\xafoverdraft_limit\xc0", b"\xafoverdraft_limit\x00")
        if operation is Operations.lookup_transfers and b"last_amount" in reply:
            reply = msgpack.encode([_without_last_amount(record) for record in msgpack.decode(reply, type=list[Raw])])
        is_page = operation is Operations.account_transfers
        digest.update(re.sub(rb"pending_status.(pending|posted|voided|expired)", b"", reply) if is_page else reply)
    return digest.hexdigest()[:8]


def _without_last_amount(record):
    """It is the last field of a map whose third byte is the number of fields."""
    fields, has_it, _ = bytes(record).partition(b"\xablast_amount")
    return Raw(fields[:2] + bytes([fields[2] - 1]) + fields[3:]) if has_it else record


class Story:
    """Applies the same requests to all `ledgers`."""

    def __init__(self, ledgers, seed):
        self.ledgers, self.dice, self.made, self.times = ledgers, Random(seed), [], [0]
        self.apply(CreateAccounts([self._account(name) for name in (*NAMES, *QUIET) if name != "late"]))

    def apply(self, request):
        for ledger in self.ledgers:
            ledger.apply(Command(max(ledger.time, 17 * 10**17) + 10**8, [request]), version=COMMAND_VERSION)

    def _account(self, name):
        dice = self.dice
        metadata = dice.choice((None, dict(dice.sample(PAIRS, 2))))
        return Account(name, "EUR", dice.choice(CODES), reference=dice.choice(REFERENCES), metadata=metadata)

    def go_on(self, count):
        dice = self.dice
        for _ in range(count):
            number = len(self.made)
            id_ = str(UUID(int=number**13 % 2**128)) if number // 100 % 2 else f"t{number}"
            one = transfer(dice, id_, self.made[-dice.choice((10, 1000)) :])
            request = None
            match dice.randrange(60):
                case 0:
                    one = Transfer(id_, *dice.sample((dice.choice(QUIET[:3]), "a"), 2), 5)
                case 1:
                    request = CreateTransactions([Transaction(id_, [Transfer("", "a", NAMES[1], 3)])])
                case 2:
                    request = AuditEvent("eve", "hand_over n2")
                case 3:
                    request = UpdateAccount("a", dict(dice.sample(PAIRS, 1)))
                case 4:
                    request = CreateAccounts([self._account("late")])
                case 5 | 6 if targets := [made.id for made in self.made if made.flags == REVERSAL]:
                    one = Transfer(id_, "", "", 1, flags=REVERSAL, target_id=dice.choice(targets))
            self.made.append(one)
            self.apply(request or CreateTransfers([one], dice.choice(CALLERS)))
            self.times.append(self.ledgers[0].time)

    def queries(self):
        """Yield the operation, the request and the caller's prefix of each of some queries."""
        dice = self.dice
        for id_ in dice.choices([one.id for one in self.made], k=100):
            ids = dice.choice(([id_], [id_], [id_, "", "t", "ü", id_, f"{id_}:0", f"{id_} 1", id_[:-1] + "x"]))
            yield Operations.lookup_transfers, LookupRequest(ids), dice.choice(("", "", "a", "c", "raftpay"))
        yield Operations.lookup_transfers, LookupRequest([one.id for one in self.made]), ""
        yield Operations.lookup_accounts, LookupRequest([*ASKED, "", "ü"]), ""
        for _ in range(40):
            time = dice.choice((*self.times, -(2**70), 2**70)) + dice.choice((-1, 0))
            yield Operations.balance_at, BalanceAt(account_id=dice.choice(ASKED), time=time), ""
        for _ in range(25):
            yield from self._pages()

    def _pages(self):
        dice = self.dice
        query = AccountQuery(
            dice.choice(ASKED),
            dice.choice((0, 0, 0, -(2**70), 2**70, TIME_MAX, *dice.choices(self.times, k=3))),
            dice.choice((TIME_MAX, TIME_MAX, TIME_MAX, 2**70, -1, -(2**70), *dice.choices(self.times, k=3))),
            dice.choice((None, None, None, None, None, -1, 2**64, *CODES)),
            dice.choice(("", "", "debit", "credit")),
            dice.choice((3, 20, 256)),
            newest_first := dice.random() < 0.5,
            dice.choice(("", "", "", f"h{'on'[newest_first]}{dice.choice((0, '9' * 19))}")),
        )
        operation = Operations.account_balances if dice.random() < 0.3 else Operations.account_transfers
        for _ in range(4):
            yield operation, HistoryRequest(query=query), ""
            cursor = self.ledgers[0].account_transfers(query).cursor
            if not (query := structs.replace(query, cursor=cursor)).cursor:
                return

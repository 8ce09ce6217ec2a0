"""Screening a limited caller's writes on arrival gives the same verdicts as looking up every item's records."""

from collections import Counter
from random import Random

import msgspec
import pytest
from msgspec.structs import astuple, replace

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.errors import ProtocolError
from raftpay.model import (
    Access,
    Account,
    AccountFlag,
    AuditEvent,
    Command,
    Condition,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Transaction,
    Transfer,
    TransferFlag,
)
from raftpay.model.file_records import ISO_MESSAGE_ID, PAY_COMMAND_ID
from raftpay.model.internal_accounts import FILES_ACCOUNT, MARK_PREFIX, RUNS_ACCOUNT
from raftpay.model.protocol import Operations
from raftpay.server.writes import transfer_scope
from raftpay.server.writes.account_scope import USED_BY_BATCH, scope_violation
from raftpay.server.writes.requests import BATCH_CHECKS
from raftpay.server.writes.scope_check import screened, write_violation
from tests.core.ledger.sealed_in_memory import SealedInMemory

F = TransferFlag
PREFIXES = {"shop": "shop:", "twin": "shop:", "wide": "s", "meek": "shop:", "short": "r", "umlaut": "shöp"}
OWN = ("shop:a", "shop:b", "shop:loan")
OTHERS = ("bank", "shop", "sun", "loan", "rain")
ODD_ACCOUNTS = ("", "nobody", "shop:none", "shop:a b", "Shop:a", "shöp", "raftpay acts", FILES_ACCOUNT, RUNS_ACCOUNT)
HEX = "0123456789abcdef" * 2
RESERVED_IDS = (
    *(f"{word}:{HEX[:24]}" for word in ("file", "name", "run", "through", "done", "ids", "again", "like:12")),
    f"{HEX}:1:2",
    f"file:{HEX[:12]}:successor",
    f"iso:bank:{HEX[:16]}",
    f"iso:bank:{HEX[:16]}:done",
    f"{MARK_PREFIX}1",
)
ODD_IDS = (*RESERVED_IDS, f"iso:shop:a:{HEX[:16]}:7", "run:1", "order:1", ":", "", "a b", "x" * 65, f"{HEX}:1:2\n")


def encode_oddly(value: object, dice: Random) -> bytes:
    """Encode like msgpack, but now and then with a longer header than needed, or with a key of a map twice."""

    def head(size: int, short: int, size_max: int, longer: dict[int, int]) -> bytes:
        if size < size_max and dice.randrange(4):
            return bytes([short | size])
        kind = dice.choice([kind for kind, width in longer.items() if size < 256**width])
        return bytes([kind]) + size.to_bytes(longer[kind])

    if isinstance(value, msgspec.Struct):
        value = [*astuple(value), *([0] if not dice.randrange(100) else [])]
    if isinstance(value, str):
        return head(len(value.encode()), 0xA0, 32, {0xD9: 1, 0xDA: 2, 0xDB: 4}) + value.encode()
    if isinstance(value, list):
        return head(len(value), 0x90, 16, {0xDC: 2, 0xDD: 4}) + b"".join(encode_oddly(one, dice) for one in value)
    if isinstance(value, dict):
        parts = [encode_oddly(one, dice) for pair in [*value.items()] * dice.choice((1, 2)) for one in pair]
        return head(len(parts) // 2, 0x80, 16, {0xDE: 2, 0xDF: 4}) + b"".join(parts)
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 2**63 and not dice.randrange(4):
        return bytes([dice.choice((0xCF, 0xD3))]) + int(value).to_bytes(8)
    return msgspec.msgpack.encode(value)


class World:
    """A ledger with holds, payments and transactions of all callers. Some are sealed, and some have no caller."""

    def __init__(self, dice: Random) -> None:
        self.dice, self.sealed, self.count = dice, SealedInMemory(), 0
        self.ledger = Ledger(self.sealed, sizes=WindowSizes(16, 64))
        self.holds, self.payments, self.wholes = ["nothing"], ["nothing"], ["nothing"]
        self.counts = Counter[str]()
        capped = AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
        accounts = [Account(id_, "EUR", flags=capped * id_.endswith("loan")) for id_ in (*OWN, *OTHERS)]
        limited = {"flags": AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, "overdraft_limit": 10**9}
        accounts = [replace(one, **limited) if one.id in ("shop:a", "shop:b", "sun") else one for one in accounts]
        debts = [Transfer(f"debt-{id_}", id_, "bank", 10**9) for id_ in ("loan", "shop:loan")]
        self.apply(CreateAccounts(accounts), CreateTransfers(debts), version=3)
        for name, prefix in PREFIXES.items():
            self.apply(AuditEvent("admin", "add access", Access(name, "payer", b"t", prefix)), version=3)
        self.fill("", version=3)
        self.apply(version=4)
        self.apply(AuditEvent("admin", "add access", Access("mild", "payer -capture", b"t", "shop:")))
        for name in dice.choices(("shop", "twin", "wide", "admin"), k=12):
            self.fill(name)
        for segment in self.ledger.segments()[:2]:
            self.sealed.seal(segment.rows())
            self.ledger.drop_before(segment.number + 1)
        self.fill("shop")

    def apply(self, *requests: object, version: int = 6) -> list[int]:
        answers = self.ledger.apply(Command(self.ledger.time + 1, list(requests)), version=version)
        return answers[-1].results if answers else []

    def fill(self, name: str, *, version: int = 6) -> None:
        items = [self.transfer((*OWN, *OTHERS)) for _ in range(40)]
        for item, result in zip(items, self.apply(CreateTransfers(items, name), version=version), strict=True):
            if not result:
                (self.holds if item.flags & F.PENDING else self.payments).append(item.id)
        if version > 3:
            whole = Transaction(self.new_id(), [Transfer("", self.dice.choice(OTHERS), "shop:a", 5)])
            pairs = (self.dice.choice(OWN), "bank"), ("bank", self.dice.choice(("sun", "shop:a")))
            held = Transaction(self.new_id(), [Transfer.hold("", *pair, 5, timeout_s=0) for pair in pairs])
            self.apply(CreateTransactions([whole, held], name))
            self.wholes += [whole.id, held.id]
            self.holds += [f"{held.id}/0"] * 3

    def new_id(self) -> str:
        self.count += 1
        return f"t{self.count}"

    def transfer(self, payers: tuple[str, ...] = OWN) -> Transfer:
        dice = self.dice
        item = Transfer(self.new_id(), dice.choice(payers), dice.choice((*OWN, *OTHERS)), 5)
        kind = dice.choice((0, 0, F.PENDING, F.PENDING, F.POST_PENDING, F.VOID_PENDING, F.ADJUST, F.REVERSAL))
        if kind & ~F.PENDING:
            targets = self.payments if (kind == F.REVERSAL) == bool(dice.randrange(10)) else self.holds
            item = Transfer(item.id, "", "", None, target_id=dice.choice(targets))
        kind |= F.MAKER_ONLY * (kind == F.PENDING and not dice.randrange(5)) | F.LINKED * (not dice.randrange(4))
        item = replace(item, flags=int(kind), metadata=dice.choice((None, None, {"é": "v"})))
        changes = (
            {"id": dice.choice(ODD_IDS)},
            {"id": dice.choice(self.holds + self.payments + self.wholes)},
            {"target_id": dice.choice(("", "t5 1", *self.wholes))},
            {"flags": item.flags ^ 1 << dice.randrange(18)},
            {"flags": item.flags | dice.choice((F.CLOSING_CREDIT, F.BALANCING_CREDIT, F.IMPORTED))},
            {"amount": dice.choice((0, 9))},
            {"debit_account": dice.choice(OTHERS + ODD_ACCOUNTS)},
            {"credit_account": dice.choice(ODD_ACCOUNTS)},
        )
        return item if dice.randrange(4) else replace(item, **dice.choice(changes))

    def transaction(self) -> Transaction:
        dice = self.dice
        id_ = self.new_id() if dice.randrange(15) else dice.choice(ODD_IDS)
        conditions = [Condition(dice.choice((*OWN * 8, *OTHERS, "")), 0) for _ in range(dice.choice((0, 0, 1, 2)))]
        legs = [self.transfer() for _ in range(dice.choice((1, 1, 2)))]
        legs = [replace(leg, id=leg.id * dice.randrange(2), flags=leg.flags & ~F.LINKED) for leg in legs]
        if dice.randrange(5):
            return Transaction(id_, legs, conditions)
        return Transaction(id_, legs * (not dice.randrange(10)), conditions, reverses=dice.choice(self.wholes))

    def compare(self, operation: object, items: bytes, name: str) -> None:
        """Assert that the request gets the same complaint, or none, with and without the screening."""
        try:
            request = BATCH_CHECKS[operation](items)
        except ProtocolError:
            return
        prefix, verdicts = self.ledger.access[name].accounts, []
        for one in (request, after := screened(self.ledger, request, name)):
            missing = set()
            complaint = scope_violation(operation, USED_BY_BATCH[operation], one, prefix)
            verdicts.append(
                complaint or run_slices(write_violation(self.ledger, one, name, prefix, missing)) or missing
            )
        assert verdicts[0] == verdicts[1], (name, items)
        way = "not" if after.unchecked_positions is None else "partly" if after.unchecked_positions else "wholly"
        self.counts[f"{way} {'refused' if isinstance(verdicts[0], str) else 'passed'}"] += 1


@pytest.mark.parametrize("seed", range(6))
def test_generated_and_damaged_requests_get_the_same_verdicts(seed: int) -> None:
    dice = Random(seed)
    world = World(dice)

    for _ in range(1500):
        is_whole = not dice.randrange(3)
        items = [(world.transaction if is_whole else world.transfer)() for _ in range(dice.choice((1, 1, 1, 3)))]
        encoded = bytearray(encode_oddly(items, dice) if dice.randrange(3) else msgspec.msgpack.encode(items))
        if not dice.randrange(4):
            encoded[dice.randrange(len(encoded))] ^= 1 << dice.randrange(8)
        name = dice.choice(("shop", "shop", "shop", "mild", *PREFIXES))
        world.compare(Operations.create_transactions if is_whole else Operations.create_transfers, bytes(encoded), name)

    assert world.ledger.boundaries[0].number == 2
    assert world.counts.pop("wholly passed") > 150
    assert sorted(world.counts) == ["not passed", "not refused", "partly passed", "partly refused"]


@pytest.mark.long
@pytest.mark.parametrize("operation", [Operations.create_transfers, Operations.create_transactions], ids=["", "whole"])
def test_no_single_changed_byte_makes_the_verdicts_differ(operation: object) -> None:
    world = World(Random(1))
    holds = [Transfer(id_, "shop:a", "bank", 5, flags=F.PENDING) for id_ in ("h0", "h1")]
    world.apply(CreateTransfers(holds[:1], "shop"), CreateTransfers(holds[1:], "admin"))
    legs = [
        Transfer("rum:" + HEX[:24], "shop:a", "loan", 5),
        Transfer("x", "", "", None, flags=F.POST_PENDING, target_id="h0"),
    ]
    whole = Transaction("w", [Transfer("", "shop:a", "bank", 5), legs[1]], [Condition("shop:b", 0)])
    sent = msgspec.msgpack.encode(legs if operation is Operations.create_transfers else [whole])

    for at in range(len(sent)):
        for byte in range(256):
            world.compare(operation, sent[:at] + bytes([byte]) + sent[at + 1 :], "shop")

    assert min(world.counts[way] for way in ("wholly passed", "partly refused", "not refused")) > 0


def test_every_word_that_begins_a_reserved_id_is_listed() -> None:
    """Only ids that begin with one of these words are matched against the patterns."""
    words = PAY_COMMAND_ID.pattern.partition(")")[0].removeprefix("(").split("|")
    patterns = (*words, ISO_MESSAGE_ID.pattern, MARK_PREFIX)

    assert {pattern.partition(":")[0] for pattern in patterns} == transfer_scope.RESERVED_WORDS
    rest = PAY_COMMAND_ID.pattern.partition(")")[2]
    assert rest == r":[0-9a-f]{24}|file:[0-9a-f]{12}:successor$|[0-9a-f]{32}:\d+:\d+$"

"""Compares the ledger compiled and uncompiled, command by command: answers, digests, images, pages, sealed files.

Each runs in a process of its own and makes the same random commands from a seed: everyday batches of hundreds of
transfers of all kinds with a few odd ones among them, anything at all from CardMaker, and damaged log entries.
Run it for as long as you like: python -m tests.core.ledger.both_ways --for 600
"""

import argparse
import os
import secrets
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from hashlib import sha256
from random import Random

import msgspec
from msgspec.structs import replace

from raftpay.core.history.chain import file_metadata, manifest_of
from raftpay.core.history.columns import segment_of
from raftpay.core.history.index.keys import KeyHasher
from raftpay.core.history.index.lookup_format import encode_lookup
from raftpay.core.history.index.runs import segment_run, write_run
from raftpay.core.history.parquet import codec
from raftpay.core.ledger.command_codec import read_command
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.sealed_history import SegmentRows
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.storage.atomic_files import run_steps
from raftpay.core.storage.overlay import file_in_memory
from raftpay.model import (
    AMOUNT_MAX,
    Access,
    Account,
    AccountFlag,
    AccountQuery,
    AuditEvent,
    Command,
    Condition,
    CreateAccounts,
    CreateTransactions,
    CreateTransferResult,
    CreateTransfers,
    Transaction,
    Transfer,
    TransferFlag,
)
from raftpay.model.days import date_of
from raftpay.model.types import COMMAND_VERSION
from raftpay.support import native
from tests.core.ledger.model_cards import ADJUST, FORCED, KEEP_REST
from tests.core.ledger.random_cards import DAY, CardMaker, DisputeMaker
from tests.core.ledger.random_commands import (
    BALANCING,
    CLOSING,
    IMPORTED,
    LINKED,
    MAKER_ONLY,
    METADATA,
    PENDING,
    POST,
    REVERSAL,
    VOID,
)
from tests.core.ledger.sealed_in_memory import SealedInMemory

COMMANDS = 120
SIZES = ((1, 1), (8, 30), (512, 3000), (4096, 20_000))
FIRST_NUMBERS = (0, 0, 2**31 - 1000, 2**32 - 1000)
LIMITED = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
CAPPED = int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
REFERENCES = ("", "", "rent", "Müller 7", "家賃", "r" * 140, "é" * 140)

HASHER = KeyHasher(7)
ESCAPED = {"order": '"8\\\x7f', "é": "", "ord": "家", "order2": "x"}
ODD_ACCOUNTS = {
    "id": ("", "a b", "é", "\x7f", "x" * 65, "x" * 64, "p1"),
    "currency": ("", "eur", "X" * 13, "E R", "É", "E/", "E:", "E@", "E[", "E\0"),
    "code": (-1, 65536, 2**63),
    "flags": (0, LIMITED | CAPPED, int(AccountFlag.IMPORTED), 32, 2**32, 2**63),
    "reference": ("r" * 141, "é" * 141),
    "overdraft_limit": (-1, 1, 2**63),
    "timestamp": (0, 1, 2**62, 2**63),
    "metadata": (
        *METADATA,
        {"": "x"},
        {"k": "\n"},
        {"k" * 41: ""},
        {"k": "v" * 256},
        {str(n): "家" * 255 for n in range(16)},
    ),
}

# The role and the prefix of each limited caller. A quarter or more of the accounts begin with "p1".
TOKENS = {"all": ("payer", "p"), "one": ("payer", "p1"), "twin": ("payer", "p1"), "meek": ("payer -capture", "p1")}
SENDERS = ("ann", "ann", "ann", "bob", *TOKENS)


class Run:
    """One ledger and its commands, both from the seed.

    counts: of transfers "sent", of each result, and of each flag created. "limited", "reversals" and "sealed" count the
    items in commands of only that kind.
    """

    def __init__(self, seed: int, version: int = COMMAND_VERSION) -> None:
        self.version = version
        self.dice = dice = Random(seed)
        self.first = dice.choice(FIRST_NUMBERS)
        self.sizes = WindowSizes(*dice.choice(SIZES), self.first)
        # Small ledgers are compared in more ways for the same time; the largest keep all rows in memory.
        self.batch = dice.choice((9, 60, 700, 8000))
        self.sealed = SealedInMemory(self.first) if self.batch < 8000 else None
        self.ledger = Ledger(self.sealed, sizes=self.sizes)
        self.maker = (DisputeMaker if seed % 3 == 2 else CardMaker)(has_long_batches=True)
        self.accounts = [f"p{number}" for number in range(dice.choice((4, 40, 3000)))]
        self.ids = 0
        self.counts: Counter[str] = Counter()
        # What everyday batches have sent, whatever came of it.
        self.chains: list[list[Transfer]] = []
        self.holds: list[Transfer] = []
        self.payments: list[Transfer] = []
        # The transactions that took effect.
        self.made: list[Transaction] = []

    def play(self) -> Iterator[str]:
        """What both ledgers must agree on after each command. The first word of each line says what it shows."""
        opened = [
            Account(id_, ("EUR", "USD")[number % 2], flags=(0, 0, 0, 0, LIMITED, CAPPED)[number % 6])
            for number, id_ in enumerate(self.accounts)
        ]
        tokens = [
            AuditEvent("ann", "add access", Access(name, role, b"t", own)) for name, (role, own) in TOKENS.items()
        ]
        yield self.apply(Command(1, [CreateAccounts(opened), *tokens]))
        yield self.apply(self.maker.first_command())
        for number in range(COMMANDS):
            self.maker.time, self.maker.next_expiry = self.ledger.time, self.ledger.next_expiry
            self.maker.pending = self.holds[-4:]
            is_everyday = self.dice.randrange(3)
            yield self.apply(self.everyday() if is_everyday else self.maker.command(self.dice))
            yield self.seal()
            if number % 2:
                yield self.apply_only(self.dice.choice(("limited", "reversals", "sealed")))
            if number % 30 == 29:
                yield self.reload()
                yield self.query()

    def everyday(self) -> Command:
        requests = [] if self.dice.randrange(8) else [self.imports()]
        if not self.dice.randrange(4):
            requests.insert(0, self.openings())
        for _ in range(self.dice.choice((1, 1, 2, 20)) if self.sealed else 1):
            items, size = list[Transfer](), self.dice.randrange(1, self.batch)
            while len(items) < size:
                items += self.chain()
            by = self.dice.choice(SENDERS)
            is_whole = not self.dice.randrange(4)
            requests.append(CreateTransactions(self.wholes(items), by) if is_whole else CreateTransfers(items, by))
        return Command(self.ledger.time + self.dice.randrange(1, 10**10), list(requests))

    def apply_only(self, kind: str) -> str:
        """Apply a command whose items are all of one kind, and count them."""
        requests = getattr(self, f"{kind}_requests")()
        shown = self.apply(Command(self.ledger.time + 1, requests))
        items = [item for request in requests for item in request.items]
        self.counts[kind] += sum(len(item.legs) or 1 if isinstance(item, Transaction) else 1 for item in items)
        return shown

    def limited_requests(self) -> list[CreateTransfers]:
        """Callers with a prefix take turns, so that they meet each other's holds and payments."""
        return [CreateTransfers(self.chain(), self.dice.choice(tuple(TOKENS))) for _ in range(min(self.batch, 200))]

    def reversals_requests(self) -> list[CreateTransactions]:
        count = 8 if self.made else 0
        return [
            CreateTransactions([self.reversal(self.earlier(self.made))], self.dice.choice(SENDERS))
            for _ in range(count)
        ]

    def sealed_requests(self) -> list[CreateTransfers | CreateTransactions]:
        """Retries and refunds of what has left memory."""
        if not self.sealed:
            return []
        dice, stored, in_memory = self.dice, self.sealed.by_id, self.ledger._tables.transfers.rows
        payments, wholes = (
            [one for one in dice.sample(sent, min(len(sent), 20)) if one.id in stored and one.id not in in_memory]
            for sent in (self.payments, self.made)
        )
        refunds = [
            Transfer.refund(f"refund-{self.ledger.time}-{place}", one.id, dice.choice((None, 1)))
            for place, one in enumerate(payments)
        ]
        return [
            CreateTransfers(payments + refunds + refunds[:3], dice.choice(SENDERS)),
            CreateTransactions(wholes[:5], dice.choice(SENDERS)),
        ]

    def reversal(self, target: Transaction) -> Transaction:
        dice = self.dice
        self.ids += 1
        id_ = f"undo-{self.ids}".ljust(dice.choice((0, 0, 0, 0, 0, 0, 62, 63)), '"')
        bound = dice.choice((-(2**63), -1, 0, 2**63 - 1))
        conditions = [Condition(dice.choice(self.accounts), bound)] * (not dice.randrange(4))
        return Transaction(id_, [], conditions, dice.choice((None, None, ESCAPED)), target.id)

    def openings(self) -> CreateAccounts:
        """New accounts, some of them linked or imported, with a few odd ones among them."""
        dice, is_import = self.dice, not self.dice.randrange(4)
        time = self.ledger._tables.accounts.created_at[-1] if is_import else 0
        items: list[Account] = []
        for _ in range(dice.randrange(1, min(self.batch, 200))):
            self.ids += 1
            time += is_import * dice.choice((0, *[1] * 20))
            flags = dice.choice((0, 0, LIMITED, CAPPED, AccountFlag.CLOSED)) | LINKED * (dice.random() < 0.2)
            item = Account(
                f"new-{self.ids}",
                dice.choice(("EUR", "EUR", "USD", "A.Z_0-9", "X" * 12)),
                dice.choice((0, 7, 65535)),
                int(flags | AccountFlag.IMPORTED * is_import),
                dice.choice(REFERENCES),
                dice.choice((0, 5, AMOUNT_MAX)) if flags & LIMITED else 0,
                time,
                dice.choice((None, {}, *METADATA[:2], ESCAPED)),
            )
            if dice.random() < 0.1:
                name = dice.choice(tuple(ODD_ACCOUNTS))
                item = replace(item, **{name: dice.choice(ODD_ACCOUNTS[name])})
            items.append(self.earlier(items) if items and dice.random() < 0.05 else item)
        return CreateAccounts(items, dice.choice(("", "ann", "bob")))

    def wholes(self, items: list[Transfer]) -> list[Transaction]:
        """Transactions of these transfers, and now and then one that was sent before."""
        dice, first, made = self.dice, 0, list[Transaction]()
        while first < len(items):
            size = dice.choice((1, 1, 2, 3)) if dice.randrange(100) else dice.choice((20, 256))
            legs = [replace(leg, flags=leg.flags & ~LINKED) for leg in items[first : first + size]]
            if size > 3:
                legs = [Transfer("", self.accounts[0], self.accounts[2], 2 ** (number % 40)) for number in range(size)]
            legs = [leg if leg.flags or dice.randrange(2) else replace(leg, id="") for leg in legs]
            legs = [replace(leg, value_date=legs[0].value_date) for leg in legs] if dice.randrange(9) else legs
            self.ids += 1
            conditions = [self.maker.condition(dice) for _ in range(dice.choice((0, 0, 0, 0, 0, 1, 2)))]
            made.append(Transaction(f"whole-{self.ids}", legs, conditions, dice.choice((None, *METADATA[:2], ESCAPED))))
            if dice.random() < 0.05:
                made.append(self.reversal(self.earlier(made)))
            elif dice.random() < 0.08:
                made[-1] = (
                    self.maker.changed_whole(dice, self.earlier(made)) if dice.randrange(2) else self.earlier(made)
                )
            first += size
        return made

    def imports(self) -> CreateTransfers:
        items = enumerate((self.transfer() for _ in range(4)), start=self.ledger.time + 1)
        return CreateTransfers([replace(item, flags=item.flags | IMPORTED, timestamp=at) for at, item in items])

    def chain(self) -> list[Transfer]:
        """Mostly of one transfer; now and then one that was sent before."""
        luck = self.dice.random()
        if luck < 0.06 and self.chains:
            return self.earlier(self.chains)
        size = 1 if luck < 0.85 else 40 if luck > 0.999 else self.dice.randrange(2, 5)
        items = [self.transfer() for _ in range(size)]
        self.chains.append([*(replace(item, flags=item.flags | LINKED) for item in items[:-1]), items[-1]])
        return self.chains[-1]

    def earlier[Sent](self, sent: list[Sent]) -> Sent:
        """One of the last, or one that may have left memory."""
        reach = len(sent) if self.dice.random() < 0.1 else min(len(sent), 2 + self.batch // 8)
        return sent[-1 - int(self.dice.random() * reach)]

    def transfer(self) -> Transfer:
        self.ids += 1
        # Four times as fast as randrange and sample.
        number = int(self.dice.random() * 2**50)
        count = len(self.accounts)
        debit = self.accounts[number % count]
        # Another account of the same currency.
        credit = self.accounts[(number + 2 + 2 * (number // count % (count // 2 - 1))) % count]
        id_ = f"{self.ids:08x}-0000-4000-8000-{self.ids:012x}"
        reference = REFERENCES[number % 7] if number % 11 < 2 else ""
        item = self.of_any_kind(Transfer(id_, debit, credit, number % 997, code=number % 13 // 6, reference=reference))
        if number % 17 < 3:
            item = replace(item, metadata=(*METADATA[:2], ESCAPED)[number % 17])
        if number % 41 == 0:
            today = date_of(self.ledger.time // DAY)
            item = replace(item, value_date=today if number % 5 else self.maker.day(self.dice))
        if number % 19 == 0 and item.flags in (0, POST, REVERSAL):
            item = replace(item, flags=item.flags | FORCED)
        if self.dice.random() < 0.02:
            item = self.odd(item)
        (self.holds if item.flags & PENDING else self.payments).append(item)
        return item

    def of_any_kind(self, item: Transfer) -> Transfer:
        dice, kind = self.dice, self.dice.random()
        if kind < 0.3:
            flags = BALANCING[kind < 0.01] if kind < 0.02 else 0
            flags |= MAKER_ONLY if kind > 0.29 else 0
            return replace(item, flags=PENDING | flags, timeout_s=dice.choice((0, 1, 5, 60, 300)))
        if kind < 0.5 and self.holds:
            hold, flags = self.earlier(self.holds), POST if kind < 0.44 else VOID
            amount = dice.choice((None, None, hold.amount, item.amount if flags == POST else None))
            if dice.random() < 0.3:
                return replace(hold, id=item.id, amount=amount, flags=flags, target_id=hold.id, timeout_s=0)
            return Transfer(item.id, "", "", amount, flags=flags, reference=item.reference, target_id=hold.id)
        if kind < 0.57 and self.payments:
            named = {"amount": dice.choice((None, 1, item.amount)), "target_id": self.earlier(self.payments).id}
            return replace(item, debit_account="", credit_account="", flags=REVERSAL, **named)
        if kind < 0.67 and self.holds:
            step = Transfer(
                item.id, "", "", item.amount // 20, flags=POST | KEEP_REST, target_id=self.earlier(self.holds).id
            )
            total, timeout_s = dice.choice((None, item.amount, item.amount)), dice.choice((0, 0, 5, 300))
            return step if kind < 0.62 else replace(step, flags=ADJUST, amount=total, timeout_s=timeout_s)
        return replace(item, flags=dice.choice((*BALANCING, sum(BALANCING)))) if kind > 0.95 else item

    def odd(self, item: Transfer) -> Transfer:
        dice = self.dice
        others = (item.debit_account, item.credit_account, "nobody", "ice", "shut", "full")
        changes = (
            {"currency": "EUR"},
            {"amount": dice.choice((0, AMOUNT_MAX, AMOUNT_MAX - 1000))},
            {"id": self.earlier(self.payments or [item]).id},
            {dice.choice(("debit_account", "credit_account")): dice.choice(others)},
            {"id": dice.choice(("", "a b", "é", "x" * 65, "x" * 64))},
            {"flags": PENDING | dice.choice(CLOSING), "timeout_s": 1} if not dice.randrange(10) else {},
        )
        return replace(item, **dice.choice(changes)) if dice.randrange(4) else self.maker.changed(dice, item)

    def apply(self, command: Command) -> str:
        payload = bytearray((self.version,)) + msgspec.msgpack.encode(command)
        # Not the first commands: without their accounts nothing would happen.
        if self.ledger.account_count > len(self.accounts) and not self.dice.randrange(10):
            payload[self.dice.randrange(1, len(payload))] = self.dice.randrange(256)
        try:
            read = read_command(bytes(payload))
        except ValueError, RecursionError:
            return "damaged"
        if not self.ledger.time < read.time < command.time + 10**12:
            return "mistimed"
        ledger = self.ledger
        answers = ledger.apply(read, version=1 if not self.dice.randrange(40) else self.version)
        for request, answer in zip(command.requests, answers, strict=False):
            if isinstance(request, CreateTransfers):
                created = [item for item, result in zip(request.items, answer.results, strict=False) if not result]
                self.maker.created = [*self.maker.created, *created][-50:]
                self.count(answer.results, created)
            elif isinstance(request, CreateTransactions):
                made = [item for item, result in zip(request.items, answer.results, strict=False) if not result]
                self.counts.update(sent=sum(len(item.legs) or 1 for item in request.items), transactions=len(made))
                self.counts["reversed"] += sum(bool(item.reverses) for item in made)
                self.made += made
        shown = (answers, ledger.next_expiry, ledger.open_hold_count, ledger.transfer_count, ledger.trial_balance())
        return f"applied {len(answers)} {sha256(repr(shown).encode()).hexdigest()} {ledger.state_digest()}"

    def count(self, results: list[int], created: list[Transfer]) -> None:
        self.counts["sent"] += len(results)
        self.counts.update({CreateTransferResult(result).name: count for result, count in Counter(results).items()})
        for flags, count in Counter(item.flags for item in created).items():
            self.counts.update({str(flag.name): count for flag in TransferFlag if flags & flag.value})

    def seal(self) -> str:
        """Seals and drops some of what is complete. Returns what its files would have."""
        found = sha256()
        for segment in self.ledger.segments()[: self.dice.choice((0, 0, 1, 5))] if self.sealed else ():
            rows = segment.rows()
            for part in sealed_files(rows):
                found.update(part)
            self.sealed.seal(rows)
            self.ledger.drop_before(segment.number + 1)
        return f"sealed {found.hexdigest()}"

    def reload(self) -> str:
        """The image, from which the ledger goes on."""
        snapshot = b"".join(self.ledger.snapshot().chunks())
        self.ledger = Ledger(self.sealed, sizes=self.sizes)
        self.ledger.load([snapshot])()
        return f"snapshot {sha256(snapshot).hexdigest()}"

    def query(self) -> str:
        """What some accounts show."""
        shown = [
            self.ledger.account_balances(AccountQuery(id_, limit=20, newest_first=bool(self.dice.randrange(2))))
            for id_ in self.dice.sample(self.accounts, 3)
        ]
        return f"queried {sha256(repr(shown).encode()).hexdigest()}"


def sealed_files(rows: SegmentRows) -> Iterator[bytes]:
    """The segment's files, derived ones included."""
    segment = segment_of(rows)
    manifest = manifest_of(segment, b"")
    for columns in segment.tables.values():
        if len(columns):
            yield codec.parquet_file(columns, file_metadata(manifest))
    yield from encode_lookup(segment, manifest, [])
    run = file_in_memory("run", ())
    run_steps(write_run(run, *segment_run(HASHER, segment, manifest)))
    yield run.pread(run.size(), 0)


def uncompressed_frame(data: memoryview, _level: int) -> bytes:
    """Returns a Zstandard frame of raw blocks (RFC 8878), which is the same with every version of the library."""
    block_bytes = 128 * 1024
    parts = [b"\x28\xb5\x2f\xfd\xa0", len(data).to_bytes(4, "little")]
    for start in range(0, len(data), block_bytes):
        block = data[start : start + block_bytes]
        is_last = start + block_bytes >= len(data)
        parts += [(len(block) << 3 | is_last).to_bytes(3, "little"), block]
    return b"".join(parts)


def compare(seeds: list[int]) -> Counter[str]:
    """Plays the seeds both ways. Returns the sum of their counts. Raises AssertionError at the first difference."""
    assert native.IS_COMPILED, "build the compiled ledger first: make .venv"
    program = [sys.executable, "-m", __name__ if __name__ != "__main__" else "tests.core.ledger.both_ways"]
    counts: Counter[str] = Counter()
    with subprocess.Popen(
        [*program, "--play", *map(str, seeds)],
        env={**os.environ, "RAFTPAY_PURE": "1"},
        stdout=subprocess.PIPE,
        text=True,
    ) as pure:
        assert pure.stdout is not None
        for seed in seeds:
            run = Run(seed)
            for number, found in enumerate(run.play()):
                expected = pure.stdout.readline().rstrip()
                assert found == expected, f"seed {seed}, step {number}: compiled {found}, Python {expected}"
            counts += run.counts
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--for", type=float, default=60, dest="seconds", help="seconds")
    parser.add_argument("--play", type=int, nargs="+", help="only print what these seeds give")
    parser.add_argument("--uncompressed", action="store_true", help="with --play: seal files without compressing them")
    parser.add_argument("--version", type=int, default=COMMAND_VERSION, help="with --play: of the commands")
    options = parser.parse_args()
    if options.play:
        if options.uncompressed:
            codec.zstd.compress = uncompressed_frame
        for seed in options.play:
            for line in Run(seed, options.version).play():
                print(line, flush=True)
        return
    end, counts, seeds = time.monotonic() + options.seconds, Counter[str](), 0
    while not seeds or time.monotonic() < end:
        counts += compare([secrets.randbits(48)])
        seeds += 1
        print(f"{seeds} seeds, {counts['sent']:,} transfers: no difference", flush=True)


if __name__ == "__main__":
    main()

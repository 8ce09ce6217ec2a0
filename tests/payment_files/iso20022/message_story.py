"""The judge's payer with ISO 20022 messages. He believes the answer beside the file, and nothing else.

He changes a message that he has sent, cuts it off and exports it anew, while a colleague sends it to a gateway. He
often corrects a pain.001 by exporting the whole list again under a new MsgId, with the payments that are made already,
up to five days later. His lists come monthly, weekly, daily or twice a day. Each story draws how his exporter writes
ids, dates and texts. For a doubtful payment he looks in his books, and declares it as owed if it is. Each such doubt is
counted under its kind, and one that is of no kind in `Doubt` fails the story.
"""

import asyncio
import contextlib
import re
import sys
import uuid
from collections import Counter
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from pathlib import Path

from raftpay import AsyncClient
from raftpay.errors import RaftpayError
from raftpay.model import CreateTransfers, Transfer, TransferRecord
from raftpay.payment_files.iso20022 import pay_message
from raftpay.payment_files.iso20022.message import message_digest
from raftpay.payment_files.iso20022.values import own_id
from raftpay.payment_files.register import DAY_NS
from tests.payment_files.iso20022.messages import Payment, pacs008, pain001, valid
from tests.payment_files.pay_judge import POOR_PAYER, Injustice, Line, Story, Told, main

REWORDED = " (version 2)"
# Over all stories: the payments of orders that were meant, and those that were doubted although they were owed.
TALLY = Counter[str]()


class Doubt(Enum):
    """The kinds of owed payments that may be doubted, each with two files that may as well be a correction.

    In the second file, the first payment is either owed or the corrected form of the earlier file's first payment.
    A payment is an EndToEndId or -, a text and a day of January. test_duplicates.py sends these files.
    """

    # Daily wages, or a list that is exported again on the next day.
    SAME_TEXT = "-|wages|10", "-|wages|11"
    # A customer's number with a second invoice, or an invoice's own id with two digits of its text swapped back.
    SAME_ID_AND_DATE = "5001|invoice 7112|10", "5001|invoice 7121|10"
    # Daily wages under a staff number, or an exporter that writes the day of each export into the text.
    SAME_ID_ON_ANOTHER_DATE = "5001|wages 2026-01-10|10", "5001|wages 2026-01-11|11"
    # A second invoice of that day, or a corrected number.
    SAME_DATE_WITHOUT_AN_ID = "1|invoice 7112|10", "1|invoice 7121|10"
    # Another invoice beside the reworded one, or a corrected number beside a further payment for invoice 7112.
    SAME_DATE_BESIDE_A_REWORDED_TEXT = "1|invoice 7112|10", "1|invoice 7121|10, 2|invoice 7112 postage|10"
    # As the last two, but the earlier file also had this payment, and did not make it. A person who has that file can
    # tell. The ledger knows at most the exact text of a rejected payment, and one of the two texts has changed since.
    REWORDED_AFTER_AN_UNPAID_LINE = "1|invoice 7112|10", "1|invoice 7121 reminder|10"


def amount_of(line: Line) -> str:
    return f"{line.cents // 100}.{line.cents % 100:02d}" + ("1" if line.is_malformed else "")


def content_of(version: list[tuple[Line, Payment]]) -> list[Payment]:
    return [replace(payment, uetr="") for _, payment in version]


@dataclass
class MessageStory(Story):
    """file: the payments of the month. unpaid: those not confirmed yet. sent: what went out under the current MsgId."""

    unpaid: list[Line] = field(default_factory=list)
    sent: list[list[tuple[Line, Payment]]] = field(default_factory=list)
    version: list[tuple[Line, Payment]] = field(default_factory=list)
    message_number: int = 0
    is_interbank: bool = False
    exports_all: bool = False
    id_style: str = "unique"
    date_style: str = "fixed"
    text_style: str = "constant"
    days_between_lists: int = 30
    # Today, and the day of the present list's first export, both counted from `start`.
    start: date = field(default_factory=lambda: datetime.now(UTC).date())
    day: int = 0
    list_day: int = 0
    # By the digest of each MsgId, the list to which it belongs, and the lines that all its versions had.
    lists: dict[str, int] = field(default_factory=dict)
    exported: dict[str, set[Line]] = field(default_factory=dict)
    # How often each kind of payment of this list is meant.
    meant_kinds: Counter[tuple[object, ...]] = field(default_factory=Counter)
    doubted: set[Line] = field(default_factory=set)
    payee_numbers: dict[Line, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        Story.__post_init__(self)
        self.path = self.folder / "salaries.xml"
        self.is_interbank = self.dice.random() < 0.15
        if not self.is_interbank:
            self.id_style = self.dice.choice(["unique", "per payee", "none", "counter", "name", "shared"])
            self.date_style = self.dice.choice(["fixed", "today", "at once"])
            self.text_style = self.dice.choice(["constant", "dated", "invoice"])
            self.days_between_lists = self.dice.choice([30, 7, 7, 1, 1, 0 if self.text_style == "invoice" else 1])

    def open_books(self) -> None:
        Story.open_books(self)
        # That is enough for the first of two equal payments.
        self.apply(CreateTransfers([Transfer("opening", "firm", POOR_PAYER, 100000)]))

    def date_of(self, day: int) -> str:
        return str(self.start + timedelta(day))

    def mean(self, line: Line) -> None:
        texts = {"dated": f"wages {self.date_of(self.list_day)}", "invoice": f"invoice {next(self.ids)}"}
        line.forms = [texts.get(self.text_style, "wages")]
        if self.id_style == "shared":
            line.payer = POOR_PAYER if self.seed % 2 else "firm"
        # A message is refused if two payments with an id are the same in everything.
        while self.id_style in ("name", "shared") and self.meant_kinds[self.kind_of(line)]:
            line.cents += 1
        self.meant[line.payee] += line.cents
        self.meant_kinds[self.kind_of(line)] += 1
        self.doubted.discard(line)
        self.renew(line)
        self.unpaid.append(line)
        TALLY["meant"] += not self.is_interbank

    def kind_of(self, line: Line) -> tuple[object, ...]:
        """Lines of one kind can stand for each other."""
        return self.month, line.payer, line.payee, line.cents, line.forms[0]

    def kind_paid(self, paid: TransferRecord) -> tuple[object, ...]:
        month, text = self.lists[paid.id.split(":")[2]], paid.reference.removesuffix(REWORDED)
        return month, paid.debit_account, paid.credit_account, paid.amount, text

    def paid_kinds(self) -> Counter[tuple[object, ...]]:
        return Counter(map(self.kind_paid, self.node.ledger.lookup_transfers(self.node.created)))

    def check(self, *, is_all: bool = False) -> None:
        Story.check(self, is_all=is_all)
        if not self.is_interbank and (twice := self.paid_kinds() - self.meant_kinds):
            raise Injustice(f"paid twice: {twice}")

    def renew(self, line: Line) -> None:
        line.id = str(uuid.UUID(int=self.dice.getrandbits(128), version=4))

    def begin_month(self) -> None:
        """Begin the next list."""
        self.day = self.list_day = max(
            self.list_day + self.days_between_lists, self.day + bool(self.days_between_lists)
        )
        self.next_message()
        Story.begin_month(self)
        self.node.ahead_ns = self.day * DAY_NS

    def next_message(self) -> None:
        self.message_number += 1
        self.exports_all = not self.is_interbank and self.dice.random() < 0.6
        self.sent.clear()

    def correct(self) -> None:
        """Go on with a new MsgId, perhaps on a later day. No request is in flight for that long."""
        if self.dice.random() < 0.5:
            self.node.deliver()
            self.day = min(self.day + self.dice.choice([1, 1, 3]), self.list_day + 5)
            self.node.ahead_ns = self.day * DAY_NS
        self.tell(f"a corrected export on day {self.day}")
        self.next_message()

    def payment_of(self, number: int, line: Line) -> Payment:
        payee_number = self.payee_numbers.setdefault(line, 1000 + len(self.payee_numbers))
        name = f"{line.payee.title()} Ltd"
        ids = {"per payee": payee_number, "none": "NOTPROVIDED", "counter": number, "name": name, "shared": "WAGES"}
        dates = {"fixed": self.date_of(self.list_day), "today": self.date_of(self.day), "at once": "1999-01-01"}
        end_to_end_id, day = str(ids.get(self.id_style, line.id[:13])), dates[self.date_style]
        return Payment(end_to_end_id, line.payee, amount_of(line), line.forms[-1], line.payer, day, line.id, name=name)

    def write(self) -> None:
        lines = self.file if self.exports_all else self.unpaid
        self.version = [(line, self.payment_of(number, line)) for number, line in enumerate(lines, 1)]
        self.save()

    def save(self) -> None:
        self.flags.clear()
        if not self.is_interbank:
            # If a new line takes the place of an equal one, this is the earlier message, and its answer is about that.
            same = (sent for sent in self.sent if content_of(sent) == content_of(self.version))
            self.version = next(same, self.version)
        if self.version not in self.sent:
            self.sent.append(self.version)
        payments, message_id = [payment for _, payment in self.version], f"M{self.message_number}"
        digest = message_digest("pain.001", message_id)
        self.lists[digest] = self.month
        lines = {line for line, _ in self.version}
        self.exported[digest] = self.exported.get(digest, lines) & lines
        if self.is_interbank:
            data = pacs008(*payments, message_id=message_id)
        else:
            data = pain001(*payments, message_id=message_id, created=self.date_of(self.day))
        self.path.write_bytes(data.replace(b"\n<", self.dice.choice([b"\n<", b"\r\n  <"])))

    def meddle(self) -> None:
        chance = self.dice.random()
        if chance < 0.2:
            self.path = self.path.rename(self.folder / f"salaries ({len(self.told)}).xml")
            return
        if chance < 0.4:
            self.path.write_bytes(self.path.read_bytes()[: self.dice.randint(60, 400)])
            self.tell("the file is cut off")
            return
        if chance < 0.6:
            self.add(1)
        elif self.is_interbank:
            # The UETRs identify the payments, so a retry may have a new MsgId.
            self.next_message()
        elif chance < 0.8:
            self.dice.shuffle(self.unpaid)
            self.dice.shuffle(self.file)
        else:
            # The claims of two exports in flight meet only if the id or the text has stayed.
            if self.id_style in ("none", "counter"):
                self.node.deliver()
            line = self.dice.choice(self.file)
            line.forms.append(line.forms[0] + REWORDED)
        if not self.is_interbank and self.dice.random() < 0.5:
            self.correct()
        self.write()

    def copy(self) -> Path:
        """No spreadsheet opens a message. One that the colleague had changed, the payer could not send again."""
        path = Story.copy(self)
        path.write_bytes(self.path.read_bytes())
        return path

    def run_twin(self, path) -> None:
        async def post() -> None:
            async with AsyncClient([self.node.address], deadline_s=0.3) as client:
                await pay_message(path.read_bytes(), client)

        with contextlib.suppress(RaftpayError):
            asyncio.run(post())

    def command(self) -> Told:
        for old in self.folder.glob("*.002.xml"):
            old.unlink()
        return Story.command(self)

    def follow(self, told: Told) -> bool:
        path = next(self.folder.glob("*.002.xml"), None)
        if path is None:
            if told.code != 130:
                raise Injustice(f"exit code {told.code} and no answer")
            return False
        answer = valid(path.read_bytes())
        if reason := answer.findtext(".//OrgnlGrpInfAndSts/StsRsnInf/Rsn/Cd"):
            return self.refused(reason, told)
        statuses = [each.findtext("TxSts") for each in answer.iter("TxInfAndSts")]
        if told.code in (0, 6) and set(statuses) != {"ACSC"}:
            raise Injustice(f"exit code {told.code} with {statuses}")
        if "PDNG" in statuses:
            return False
        doubts = {}
        for number, ((line, _), each) in enumerate(zip(self.version, answer.iter("TxInfAndSts"), strict=True), 1):
            text = " ".join(piece.text for piece in each.iter("AddtlInf"))
            if each.findtext("TxSts") == "ACSC" or each.findtext("StsRsnInf/Rsn/Cd") == "DUPL":
                self.believe_paid(line)
            elif f"--owed {number}," in text:
                doubts[number] = line, re.search(r"the payment (\S+)", text)[1]
            elif self.is_interbank:
                self.renew(line)
        if owed := self.settle(doubts):
            self.flags["--owed"] = ",".join(map(str, owed))
            return False
        if "RJCT" in statuses:
            self.fix_file()
        if self.unpaid:
            self.correct()
            self.write()
        return not self.unpaid

    def believe_paid(self, line: Line) -> None:
        self.unpaid = [each for each in self.unpaid if each is not line]

    def settle(self, doubts: dict[int, tuple[Line, str]]) -> list[int]:
        """Return the numbers of the doubtful payments that are owed. Each comes with the id that its answer names."""
        if not doubts:
            return []
        self.node.deliver()
        missing = self.meant_kinds - self.paid_kinds()
        in_doubt = {line for line, _ in doubts.values()}
        missing -= Counter(self.kind_of(line) for line in self.unpaid if line not in in_doubt)
        owed = []
        # Of several equal lines, he takes those for owed that he has not seen paid.
        for number, (line, named_id) in sorted(doubts.items(), key=lambda doubt: doubt[1][0] not in self.unpaid):
            (named,) = self.node.ledger.lookup_transfers([named_id])
            if missing[self.kind_of(line)]:
                missing[self.kind_of(line)] -= 1
                owed.append(number)
                TALLY[f"doubted: {self.sort_doubt(line, named).name.lower()}"] += line not in self.doubted
                self.doubted.add(line)
            elif self.kind_paid(named)[1:] != self.kind_of(line)[1:] and self.id_style != "per payee":
                raise Injustice(f"payment {number} was made before, but its answer names {named}")
            else:
                self.believe_paid(line)
        return owed

    def sort_doubt(self, line: Line, named: TransferRecord) -> Doubt:
        """Return why an owed payment was doubted. Raises Injustice if it could be told from the one that is named."""
        payment = dict(self.version)[line]
        day = self.date_of(self.day) if self.date_style == "at once" else payment.date
        has_same_date = named.metadata["execution_date"] == day
        named_text = named.reference.removesuffix(REWORDED)
        # Only a second payment in the file shows that an id is shared.
        may_be_own = self.id_style in ("unique", "per payee") or (self.id_style == "shared" and len(self.version) == 1)
        if may_be_own and own_id(named):
            if own_id(named) != payment.end_to_end_id or self.id_style == "unique":
                raise Injustice(f"{line} is doubted, although it has an id of its own, unlike {named}")
            if named_text != line.forms[0]:
                return Doubt.SAME_ID_AND_DATE if has_same_date else Doubt.SAME_ID_ON_ANOTHER_DATE
        if named_text == line.forms[0]:
            return Doubt.SAME_TEXT
        if not has_same_date:
            raise Injustice(f"{line} is doubted, although it has another date and other numbers than {named}")
        texts = {each.text for other, each in self.version if self.kind_of(other)[1:4] == self.kind_of(line)[1:4]}
        if named.reference in texts:
            raise Injustice(f"{line} is doubted, although another line of its file repeats {named}")
        is_beside_reworded = named_text in {text.removesuffix(REWORDED) for text in texts}
        digest = named.id.split(":")[2]
        if self.lists[digest] != self.month or line not in self.exported[digest]:
            return Doubt.SAME_DATE_BESIDE_A_REWORDED_TEXT if is_beside_reworded else Doubt.SAME_DATE_WITHOUT_AN_ID
        if not is_beside_reworded and len(line.forms) == 1:
            raise Injustice(f"{line} is doubted, although it stood beside {named} with this very text")
        return Doubt.REWORDED_AFTER_AN_UNPAID_LINE

    def refused(self, reason: str, told: Told) -> bool:
        if reason == "DU01":
            assert told.says("Send that earlier message unchanged")
            self.sent.remove(self.version)
            self.version = self.sent[0]
            self.save()
            return False
        assert told.says("under the same MsgId")
        if reason == "AM12":
            self.sent.remove(self.version)
        for line in self.unpaid:
            line.is_malformed = False
        self.write()
        return False


if __name__ == "__main__":
    main(MessageStory)
    sys.stdout.writelines(f"{count} {what}\n" for what, count in sorted(TALLY.items()))

"""A CommandMaker that also forces, adjusts, captures in parts, dates transfers and closes periods."""

from datetime import date
from random import Random

from msgspec.structs import replace

from raftpay.model import (
    AMOUNT_MAX,
    Account,
    AuditEvent,
    ChangeFreeze,
    Command,
    CreateAccounts,
    CreateTransfers,
    FreezeAccount,
    Operate,
    OperatorAction,
    Request,
    Transaction,
    Transfer,
    days,
)
from raftpay.model.flags import REVERSAL, VOID
from tests.core.ledger.model_cards import ADJUST, FORCED, KEEP_REST, TAKE_REST, F
from tests.core.ledger.random_commands import CLOSING, PENDING, POST, SECOND, SMALL, CommandMaker, is_lucky

DAY = 86_400 * SECOND


class CardMaker(CommandMaker):
    def first_command(self) -> Command:
        """Shortly before a leap day."""
        return replace(super().first_command(), time=days.day_number(date(2028, 2, 27)) * DAY)

    def later(self, dice: Random) -> int:
        return self.time + DAY // 2 if is_lucky(dice, 6) else super().later(dice)

    def day(self, dice: Random) -> date:
        return days.date_of(self.time // DAY - dice.choice((-1, 0, 0, 0, 1, 1, 2, 4)) if is_lucky(dice, 95) else 0)

    def request(self, dice: Random) -> Request:
        if is_lucky(dice, 6):
            offset = days.day_offset_setting(dice.choice((0, 60, -720, 840, 900)))
            return AuditEvent(
                "ann", "period change", days.close_period_setting(self.day(dice)) if is_lucky(dice, 65) else offset
            )
        return super().request(dice)

    def operator_action(self, dice: Random) -> Operate:
        operator_action = super().operator_action(dice)
        is_forced = operator_action.action is OperatorAction.SET_OVERDRAFT_LIMIT and is_lucky(dice, 50)
        return replace(operator_action, action=OperatorAction.FORCE_OVERDRAFT_LIMIT) if is_forced else operator_action

    def transaction(self, dice: Random) -> Transaction:
        if is_lucky(dice, 75):
            return super().transaction(dice)
        id_, day = self.new_id(dice), dice.choice((None, self.day(dice)))
        steps = [replace(self.step(dice, f"{id_}/0"), id="") for _ in range(dice.choice((0, 0, 1, 2)))]
        legs = [Transfer("", "a", "b", 20, flags=PENDING, timeout_s=dice.choice((0, 100))), *steps]
        self.wholes.append(Transaction(id_, [replace(leg, value_date=day) for leg in legs]))
        return self.wholes[-1]

    def transfer(self, dice: Random) -> Transfer:
        if self.pending and is_lucky(dice, 35):
            hold = dice.choice(self.pending[-4:])
            item = self.step(dice, hold.id.partition(" ")[0])
            if hold.flags & sum(CLOSING) and is_lucky(dice, 70):
                return replace(item, flags=POST | FORCED, amount=dice.choice((0, None)), timeout_s=0)
            return self.changed(dice, item) if is_lucky(dice, 8) else item
        item = super().transfer(dice)
        # Continuations are among what it is told of.
        item = replace(item, target_id=item.target_id.partition(" ")[0])
        if item.id in self.sent or is_lucky(dice, 60):
            return item
        if item.flags & PENDING:
            return replace(item, timeout_s=100 * item.timeout_s)
        changes = (
            {"flags": item.flags | FORCED},
            {"flags": item.flags | TAKE_REST, "amount": None},
            {"value_date": self.day(dice)},
        )
        return replace(item, **dice.choice(changes))

    def step(self, dice: Random, hold: str) -> Transfer:
        if is_lucky(dice, 50):
            flags = POST | dice.choice((KEEP_REST, KEEP_REST, KEEP_REST, KEEP_REST | FORCED, FORCED))
            amount, timeout_s = dice.choice((None, 0, 1, 1, 2, 2, 5, 60, AMOUNT_MAX)), 0
        else:
            flags, amount = ADJUST, dice.choice((None, *SMALL, 200, AMOUNT_MAX))
            timeout_s = dice.choice((0, 0, 0, 2, 100, 900, 2**40))
        return Transfer(self.new_id(dice), "", "", amount, flags=flags, target_id=hold, timeout_s=timeout_s)

    def any_id(self, dice: Random) -> str:
        return super().any_id(dice).partition(" ")[0]

    def changed(self, dice: Random, item: Transfer) -> Transfer:
        if is_lucky(dice, 25):
            return replace(item, flags=item.flags ^ dice.choice((FORCED, KEEP_REST, ADJUST, TAKE_REST)))
        return replace(item, value_date=self.day(dice)) if is_lucky(dice, 25) else super().changed(dice, item)


class DisputeMaker(CardMaker):
    """Mostly reverses payments and their reversals, and closes accounts whose holds reserve nothing."""

    def request(self, dice: Random) -> Request:
        if is_lucky(dice, 85):
            return super().request(dice)
        name = f"guest{dice.randrange(6)}"
        if is_lucky(dice, 35):
            return CreateAccounts([Account(f"guest{number}", "EUR") for number in range(6)])
        hold = Transfer(self.new_id(dice), name, "a", 0, flags=PENDING, timeout_s=dice.choice((0, 1)))
        closing = Transfer(self.new_id(dice), name, "a", 0, flags=int(PENDING | F.CLOSING_DEBIT | F.LINKED))
        post = Transfer(self.new_id(dice), "", "", None, flags=POST | FORCED, target_id=closing.id)
        return CreateTransfers([hold, closing, post][dice.randrange(2) :])

    def transfer(self, dice: Random) -> Transfer:
        paid = [one for one in self.created if one.amount and not one.flags & (PENDING | VOID)]
        if not paid or is_lucky(dice, 30):
            return super().transfer(dice)
        target = dice.choice(paid)
        target_id = target.target_id if target.flags & REVERSAL and is_lucky(dice, 40) else target.id
        flags, amount = dice.choice(((0, 1), (0, None), (TAKE_REST, None), (FORCED, target.amount // 2)))
        day = self.day(dice) if is_lucky(dice, 20) else None
        return Transfer(self.new_id(dice), "", "", amount, flags=REVERSAL | flags, target_id=target_id, value_date=day)


class FreezeMaker(CardMaker):
    """Often freezes the accounts that are busiest, mostly in one direction."""

    def request(self, dice: Random) -> Request:
        if is_lucky(dice, 80):
            return super().request(dice)
        name = dice.choice(("a", "a", "b", "b", "poor", "ice", "shut", "nobody"))
        if is_lucky(dice, 25):
            return Operate(dice.choice((OperatorAction.FREEZE, OperatorAction.UNFREEZE)), name)
        only = dice.choice(("debits", "debits", "credits", "credits", ""))
        return AuditEvent("ann", f"freeze {name}", FreezeAccount(name, only, dice.choice(("", "fraud", 'Prüfung "7"'))))


class FreezeIdMaker(FreezeMaker):
    """Also freezes and unfreezes with ids, of which there are few enough for retries."""

    def request(self, dice: Random) -> Request:
        if is_lucky(dice, 70):
            return super().request(dice)
        name, only = dice.choice(("a", "a", "b", "poor", "nobody")), dice.choice(("debits", "credits", ""))
        is_freeze = is_lucky(dice, 45)
        reason = dice.choice(("", "fraud", "court")) if is_freeze else ""
        change = ChangeFreeze(name, f"{only}{is_freeze}{dice.randrange(3)}", is_freeze, only, reason)
        return AuditEvent("ann", f"{'freeze' if is_freeze else 'unfreeze'} {name}", change)

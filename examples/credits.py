"""Prepaid credit for a metered API: top-ups, promotional grants that expire, jobs and invoices. Copy what you need.

docs/develop/recipes.md shows it in use. Amounts are millionths of a dollar. An operator runs `set_up`. The rest needs
the role payer with the right `force`, and can be called again after an error, and by several workers at once.

    wallet:TENANT       what the tenant may spend, bought and promotional together
    grant:TENANT:NAME   minus what is left of one promotional grant
    revenue:TENANT      the part of the tenant's charges that no grant has covered
    clearing            receives each charge, and is emptied in the same transaction
    provider            the payment provider
"""

from datetime import datetime, timedelta
from typing import Final, Literal, NamedTuple

from raftpay import (
    Account,
    AccountFlag,
    AccountRecord,
    AccountsQuery,
    Client,
    Condition,
    CreateTransferResult,
    Transaction,
    Transfer,
    TransferFlag,
)

UNIT: Final = "USD.6"
NO_OVERDRAFT: Final = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
NO_SURPLUS: Final = AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
# Moves as much of the amount as the limits of both accounts allow.
AS_MUCH_AS_FITS: Final = TransferFlag.BALANCING_DEBIT | TransferFlag.BALANCING_CREDIT
PAYS_IN: Final = {"top_up": True, "refund": False, "chargeback": False, "chargeback_won": True}


class ProviderEvent(NamedTuple):
    """What you take from a webhook, once you have checked its signature. `id` is the provider's."""

    id: str
    kind: Literal["top_up", "refund", "chargeback", "chargeback_won"]
    tenant: str
    amount: int


def set_up(client: Client) -> None:
    client.set_unit(UNIT, 6)
    accounts = [Account("provider", UNIT), Account("clearing", UNIT, flags=NO_OVERDRAFT)]
    client.create_accounts(accounts).raise_for_refusal()


def open_tenant(client: Client, tenant: str) -> None:
    accounts = [Account(f"wallet:{tenant}", UNIT, flags=NO_OVERDRAFT), Account(f"revenue:{tenant}", UNIT)]
    client.create_accounts(accounts).raise_for_refusal()


def book_event(client: Client, event: ProviderEvent) -> None:
    """Book a provider's event once, however often and in whichever order it arrives.

    A refusal would spend the provider's id for good, so nothing may be refused. The wallet is opened first, and the
    transfer is forced. It has no value date, and is no reversal, whose top-up might be missing or partly refunded.
    """
    open_tenant(client, event.tenant)
    wallet = f"wallet:{event.tenant}"
    debit, credit = ("provider", wallet) if PAYS_IN[event.kind] else (wallet, "provider")
    transfer = Transfer(
        f"event:{event.id}", debit, credit, event.amount, flags=TransferFlag.FORCED, reference=event.kind
    )
    client.create_transfer(transfer).raise_for_refusal()


# ---- promotional credit


def grant(client: Client, tenant: str, name: str, amount: int, *, expires: datetime) -> None:
    """Give credit that is spent before bought credit, until `expires`."""
    if expires.tzinfo is None:
        raise ValueError(f"found {expires}, expected a time with a zone")
    open_tenant(client, tenant)
    id_, details = f"grant:{tenant}:{name}", {"expires": expires.isoformat()}
    account = Account(id_, UNIT, flags=NO_SURPLUS, reference=f"grant to {tenant}", metadata=details)
    client.create_account(account).raise_for_refusal()
    client.create_transfer(
        Transfer(id_, id_, f"wallet:{tenant}", amount, flags=TransferFlag.FORCED)
    ).raise_for_refusal()


def _expiry(grant: AccountRecord) -> datetime:
    return datetime.fromisoformat(grant.metadata["expires"])


def expire_grants(client: Client, tenant: str) -> list[str]:
    """Take back the rest of the tenant's expired grants, and return the others' accounts, the earliest expiry first."""
    now = client.clock().now
    query = AccountsQuery(reference=f"grant to {tenant}")
    grants = sorted((account for account in client.iter_accounts(query) if account.balance), key=_expiry)
    for account in grants:
        if _expiry(account) > now:
            break
        # It is forced, because holds or a chargeback may have left too little in the wallet.
        rest = Transfer("", f"wallet:{tenant}", account.id, -account.balance, flags=TransferFlag.FORCED)
        request = Transaction(f"{account.id}:{rest.amount}", [rest], [Condition(account.id, balance_max=0)])
        outcome = client.create_transaction(request)
        if (outcome.reason or outcome.result) is CreateTransferResult.CONDITION_NOT_MET:
            return expire_grants(client, tenant)  # Another worker has changed the rest since it was read.
        outcome.raise_for_refusal()
    return [account.id for account in grants if _expiry(account) > now]


# ---- jobs


def authorize(client: Client, tenant: str, job: str, estimate: int, *, timeout_s: int) -> bool:
    """Reserve a job's estimated cost, and return whether it may start. After False, try again under a new job id."""
    expire_grants(client, tenant)
    outcome = client.hold(f"hold:{job}", f"wallet:{tenant}", "clearing", estimate, timeout_s=timeout_s)
    has_ended = outcome.result.wire_name in ("pending_transfer_expired", "pending_transfer_already_voided")
    if has_ended or outcome.retry == "new_id":
        # A job that was charged after its hold had expired keeps its id, or it would be charged again.
        return client.lookup_transactions([f"late:{job}"])[0] is not None
    return outcome.raise_for_refusal().is_ok


def charge(client: Client, tenant: str, job: str, cost: int) -> None:
    """Charge a job's real cost once, to the grants first, even if it exceeds the hold or the hold has expired."""
    shares = [Transfer("", "clearing", id_, cost, flags=AS_MUCH_AS_FITS) for id_ in expire_grants(client, tenant)]
    shares.append(Transfer("", "clearing", f"revenue:{tenant}", None, flags=TransferFlag.TAKE_REST))
    request = Transaction(f"charge:{job}", [Transfer.capture("", f"hold:{job}", cost, forced=True), *shares])
    outcome = client.create_transaction(request)
    if (outcome.reason or outcome.result) is CreateTransferResult.PENDING_TRANSFER_EXPIRED:
        # That refusal has spent the first id, so a retry comes here too.
        late = Transfer("", f"wallet:{tenant}", "clearing", cost, flags=TransferFlag.FORCED)
        request = Transaction(f"late:{job}", [late, *shares])
        outcome = client.create_transaction(request)
    if outcome.retry == "look_first":
        # An earlier attempt may have made the same charge, when the tenant had other grants.
        (made,) = client.lookup_transactions([request.id])
        if made and (made.legs[0].debit_account, made.legs[0].amount) == (f"wallet:{tenant}", cost):
            return
    outcome.raise_for_refusal()


def invoice(client: Client, tenant: str, start: datetime, end: datetime) -> int:
    """Return what the tenant was charged beyond its grants, from `start` until just before `end`."""
    if end > client.clock().now:
        raise ValueError(f"found a period that lasts until {end}, expected one that is over")

    def balance_before(time: datetime) -> int:
        # `balance_at` includes its own microsecond, and gives None if the account was opened later.
        record = client.balance_at(f"revenue:{tenant}", time - timedelta(microseconds=1))
        return record.balance if record else 0

    return balance_before(end) - balance_before(start)

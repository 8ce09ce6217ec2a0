"""Counts lost and doubled payments while payers go on paying. For the dashboard."""

from copy import deepcopy

from msgspec import Struct

from raftpay.drills.judge import NodeReader, PaymentTally, too_many
from raftpay.drills.payers import Payers
from raftpay.errors import NotCommitted
from raftpay.ops.members import survey_cluster


class VerifiedCount(Struct, frozen=True):
    """Of the first `judged` payments, how many are lost or altered; and how many transfers are one too many."""

    judged: int
    lost: int
    altered: int
    doubled: int


class LiveVerifier:
    """Judges payers while they pay, against the leader's ledger, without holding them up.

    A look reads the new payments and the sums of the accounts. Only if those differ does it read everything again.
    """

    def __init__(self, payers: Payers) -> None:
        self._payers, self._tally, self._judged, self._doubled = payers, PaymentTally(), 0, 0

    def look(self) -> VerifiedCount:
        """Blocks. Raises NotCommitted if no leader answers; a later look loses nothing by that."""
        payers, place = self._payers, self._payers.place
        view = survey_cluster({address: address for address in place.addresses}, certificate=place.certificate)
        if view.leader is None:
            raise NotCommitted("the cluster has no leader, so its ledger cannot be checked now")
        leader = NodeReader(view.member_addresses[view.leader.name], place.certificate, "linearizable")
        answered = min([payers.sent, *payers.open(self._judged)])
        accounts = leader.accounts(payers.accounts)
        tally = deepcopy(self._tally).hear(leader, payers, range(self._judged, answered))
        # Of the later payments, the sums hold those that the ledger took first.
        whole, debits = deepcopy(tally), sum(account.debits_posted for account in accounts)
        later = leader.transfers(payers.transfer(number).id for number in range(answered, payers.sent))
        for record in sorted(filter(None, later), key=lambda record: record.timestamp):
            if whole.debits.total() < debits:
                whole.count(record)
        if answered and whole.unequal(payers.accounts, accounts):
            tally, ours = PaymentTally().hear(leader, payers, range(answered)), set(payers.accounts)
            walked = [one.id for one in leader.walk() if one.debit_account in ours or one.credit_account in ours]
            self._doubled = len(too_many(walked, {payers.transfer(number).id for number in range(payers.sent)}))
        self._tally, self._judged = tally, answered
        return VerifiedCount(answered, len(tally.missing), len(tally.altered), self._doubled)

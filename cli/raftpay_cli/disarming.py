"""Keeps an armed standby out of the way of `raftpay restore` and `raftpay recover apply`."""

from raftpay.errors import Rejected, StorageError
from raftpay.recovery.arming import ArmingRecord
from raftpay.recovery.stores.store import open_store
from raftpay_cli.output import say


def disarm_for(command: str, url: str, cluster_id: str, bootstrap_id: int, *, override: str) -> None:
    """Call this before a recovery of that founding writes anything. Raises Rejected, ConfigError.

    override: the option with which to go on although a standby may take over; "" if it was given.
    """
    try:
        before = ArmingRecord(open_store(url), cluster_id).cancel(command)
    except StorageError as error:
        why = f"a standby may be armed, and cannot be disarmed in {url}: {error}. Run `raftpay standby disarm` there"
    else:
        if not before.evidence or before.origin != bootstrap_id:
            if before.standby and not before.evidence:
                say("The standby was armed, and is now disarmed. If this is a test, run `raftpay standby arm` there.")
            elif before.standby == bootstrap_id:
                say(f"This ledger's cluster had promoted itself. For a point before that: --founding {before.origin:x}")
            return
        why = f"{before.decision}. Use that cluster"
    if override:
        raise Rejected(f"nothing was written: {why}. Or stop all the standby's nodes for good, and add {override}")
    say(f"Warning: {why}, or stop all the standby's nodes for good.")

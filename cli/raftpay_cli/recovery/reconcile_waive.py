"""Implements `raftpay reconcile --waive`, which gives up on a data loss that cannot be fully reconciled."""

from raftpay.errors import ConfigError, Rejected
from raftpay_cli.exits import ExitCode
from raftpay_cli.ledger_client import open_client
from raftpay_cli.output import emit, format_time, is_confirmed, say
from raftpay_cli.settings import CliSettings


def waive(settings: CliSettings, bootstrap_id: int, reason: str, *, yes: bool) -> int:
    with open_client(settings) as client:
        # Ask the leader, because a follower may not know yet that the ledger is open or the loss is closed.
        if not client.opening().epoch.is_open:
            raise Rejected("the ledger is not open: run `raftpay open` first. Nothing was changed")
        losses = client.status(address=client.status().leader_address).losses
        loss = next((one for one in losses if one.bootstrap_id == bootstrap_id), None)
        if loss is None:
            known = ", ".join(f"{one.bootstrap_id:x} ({one.state})" for one in losses) or "none"
            raise ConfigError(f"--waive: found {bootstrap_id:x}, but this ledger's losses are: {known}")
        message = f"This loss was {loss.state} already, by {loss.closed_by}; nothing was changed."
        if not loss.is_closed:
            say(
                f"Payments acknowledged after {format_time(loss.time)} may be missing. After this, raftpay no longer "
                "reminds you of them, and senders cannot repeat them without spending refused ids."
            )
            if not yes and not is_confirmed("Waive this loss?"):
                say("Nothing was changed.")
                return ExitCode.NOT_COMMITTED
            client.waive_loss(bootstrap_id, reason)
            settings.mark_done(message := "The loss is waived.")
    value = {"bootstrap_id": bootstrap_id, "state": loss.state if loss.is_closed else "waived"}
    emit(value, is_json=settings.is_json, table=lambda: [message])
    return ExitCode.DONE_BEFORE if loss.is_closed else ExitCode.OK

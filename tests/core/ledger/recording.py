"""What commands of each version have been answered, and what the ledger was behind them: recorded once, true for ever.

Logs hold commands of every version there was, and each node that replays them has to come to the same ledger. So a rule
may change only with a new version of commands, for commands of that version. To record it, once its rules are done:
`python -m tests.core.ledger.recording`. A record that is there is never made anew.
"""

import zlib
from collections.abc import Iterator
from pathlib import Path
from random import Random

import msgspec

from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.core.replica.state_machine import COMMAND_VERSION, LedgerStateMachine
from raftpay.model import (
    Access,
    Account,
    AccountsQuery,
    AuditEvent,
    Command,
    Operate,
    SetSetting,
    TransferQuery,
    types,
)
from tests.core.ledger.random_cards import CardMaker, DisputeMaker, FreezeIdMaker, FreezeMaker
from tests.core.ledger.random_commands import CommandMaker
from tests.core.ledger.real import RealState

FOLDER = Path(__file__).parent / "recorded"
SEEDS_WITH_SETTINGS = (40, 41)
SEEDS_WITH_REPLAYS = (*range(42, 48), 306, 307, 404, 405)
SEEDS_WITH_CARDS = range(45, 58)
SEEDS_WITH_DISPUTES = range(200, 206)
SEEDS_WITH_FREEZES = range(300, 308)
SEEDS_WITH_FREEZE_IDS = range(400, 406)
# The last ones have results that are rare.
SEEDS = (*range(58), *SEEDS_WITH_DISPUTES, *SEEDS_WITH_FREEZES, *SEEDS_WITH_FREEZE_IDS, 61, 152)
SEEDS_WITH_ACTIONS = 10
COMMANDS = 50
SIZES = (3, 7)


class Step(msgspec.Struct, array_like=True, frozen=True):
    """A command as it stands in the log; (time, results) of each of its requests; the digest of the state behind it."""

    payload: bytes
    results: list[tuple[int, list[int]]]
    digest: bytes


def path_of(version: int) -> Path:
    return FOLDER / f"commands_{version}.bin"


def read(version: int) -> list[list[Step]]:
    """The runs, each on a ledger of its own."""
    return msgspec.msgpack.decode(zlib.decompress(path_of(version).read_bytes()), type=list[list[Step]])


def played(payloads: Iterator[bytes], ledger: Ledger) -> Iterator[Step]:
    """Applies one command after the other, each only when the next step is asked for."""
    machine = LedgerStateMachine(ledger)
    for index, payload in enumerate(payloads, start=1):
        answers = [(answer.timestamp, list(answer.results)) for answer in machine.apply(index, payload)]
        yield Step(payload, answers, bytes.fromhex(ledger.state_digest())[:8])


def new_ledger() -> Ledger:
    return Ledger(sizes=WindowSizes(*SIZES))


def _made(ledger: Ledger, seed: int) -> Iterator[bytes]:
    """Random commands that aim at what is in the ledger when they are asked for."""
    kind = DisputeMaker if seed in SEEDS_WITH_DISPUTES else CardMaker if seed in SEEDS_WITH_CARDS else CommandMaker
    kind = FreezeMaker if seed in SEEDS_WITH_FREEZES else kind
    kind = FreezeIdMaker if seed in SEEDS_WITH_FREEZE_IDS else kind
    dice, maker, state = Random(seed), kind(has_long_batches=True), RealState(ledger, page_limit=100)
    command = maker.first_command()
    for _ in range(COMMANDS):
        if seed < SEEDS_WITH_ACTIONS or seed in SEEDS_WITH_SETTINGS:
            command = _by_people(command, Random(command.time), has_settings=seed in SEEDS_WITH_SETTINGS)
        if seed in SEEDS_WITH_REPLAYS and ledger.time:
            command = _replayed(command, Random(command.time))
        yield bytes((COMMAND_VERSION,)) + msgspec.msgpack.encode(command)
        maker.time, maker.next_expiry = ledger.time, ledger.next_expiry
        maker.created = state.query_transfers(TransferQuery())
        maker.pending = [transfer for transfer in maker.created if transfer.pending_status == "pending"]
        last = state.list_accounts(AccountsQuery())[-1]
        maker.last_account = Account(last.id, last.currency, timestamp=last.created_at)
        command = maker.command(dice)


def _by_people(command: Command, dice: Random, *, has_settings: bool) -> Command:
    """The same command, as people known by name would cause it, who also change who has access."""
    requests = [
        AuditEvent("bob", "operate", asked) if isinstance(asked, Operate) else asked for asked in command.requests
    ]
    if dice.random() < 0.2:
        access = Access(f"p{dice.randrange(4)}", dice.choice(["", "payer", "admin"]), dice.randbytes(2))
        requests.append(AuditEvent("ann", f"access {access.name}", access))
    if has_settings and dice.random() < 0.3:
        values = [b"", b"a", b"b"]
        setting = SetSetting(f"test/{dice.randrange(3)}", dice.choice(values), dice.choice([None, *values]))
        requests.append(dice.choice([setting, AuditEvent("ann", "set", setting)]))
    return Command(command.time, requests)


def _replayed(command: Command, dice: Random) -> Command:
    """Its requests and their single items as replays, some of them stale."""
    replays = []
    for asked in [*command.requests, types.SpendId(f"t{dice.randrange(200)}", 50, 0, "ann")]:
        items = getattr(asked, "items", [])
        for request in [asked, *(msgspec.structs.replace(asked, items=[item]) for item in items)]:
            step = types.Step(request, command.time - 1, [item.id for item in items if dice.random() < 0.3])
            replays.append(types.ReplaySteps([step], 0 if dice.random() < 0.1 else types.TIME_MAX, "operator"))
    return Command(command.time, replays)


def main() -> None:
    path = path_of(COMMAND_VERSION)
    if path.exists():
        raise SystemExit(f"{path.name} is there already. A changed rule needs a new version of commands")
    runs = []
    for seed in SEEDS:
        ledger = new_ledger()
        runs.append(list(played(_made(ledger, seed), ledger)))
    path.write_bytes(zlib.compress(msgspec.msgpack.encode(runs), 9))


if __name__ == "__main__":
    main()

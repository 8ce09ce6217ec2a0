"""Advice for a recovery into the data directories that have survived. A plan is valid only for the paths in it."""

import os
import shlex
from itertools import count
from pathlib import Path

from raftpay.config import ClusterConfig
from raftpay.errors import DataDirectoryError
from raftpay.failover.quorum_loss import RecoveryPlan
from raftpay.storage.directory import read_identity


def move_advice(plan: RecoveryPlan, file: Path, config: ClusterConfig, identity: Path | None) -> str | None:
    """Return how to move the plan's directories out of the new cluster's way, or None if none is in its way."""
    needed = {node.data.resolve() for node in config.nodes.values()}
    paths = [Path(disk.path) for disk in plan.disks]
    moves = {path: _unused(path.with_name(f"{path.name}-old")) for path in paths if path.resolve() in needed}
    if not moves:
        return None
    start = f"To recover in place, the data directories of {_shown(config.path)} must be empty."
    if any(map(os.path.ismount, moves)):
        return f"{start} Mount the old volumes elsewhere and empty ones there. Then {_plan_again(file)}."
    again = ["raftpay", "recover", "plan", *(_shown(moves.get(path, path)) for path in paths)]
    again += [*_options(plan, config, identity), "--out", str(_unused(file))]
    commands = [*(["mv", _shown(old), _shown(new)] for old, new in moves.items()), again]
    lines = [f"  {shlex.join(command)}" for command in commands]
    return "\n".join([f"{start} Move the old data aside, keep it, and plan again.", *lines])


def check_directories(plan: RecoveryPlan, file: Path, config: ClusterConfig, identity: Path | None) -> None:
    """Raise DataDirectoryError if a directory of the plan has moved, or has yet to."""
    for disk in plan.disks:
        try:
            read_identity(Path(disk.path))
        except DataDirectoryError as error:
            raise DataDirectoryError(
                f"{error}. Nothing was written. If you have moved it, {_plan_again(file)}"
            ) from error
    if advice := move_advice(plan, file, config, identity):
        raise DataDirectoryError(f"a data directory is not empty, and nothing was written. {advice}")


def _plan_again(file: Path) -> str:
    return f"run `raftpay recover plan` again with the new paths, and with --out {_unused(file)}"


def _options(plan: RecoveryPlan, config: ClusterConfig, identity: Path | None) -> list[str]:
    """Return the options with which the plan was made."""
    options = ["--config", _shown(config.path)]
    if plan.is_rolled_back:
        options.append("--rolled-back")
    if plan.to_index is not None:
        options += ["--to-index", str(plan.to_index)]
    configured = None if config.backup is None else config.backup.target
    if others := [check.target for check in plan.backups if check.target != configured]:
        options += ["--from", others[0]]
    if identity is not None:
        options += ["--identity", str(identity)]
    return options


def _unused(path: Path) -> Path:
    """Return the path, with a number if it exists already."""
    if not path.exists():
        return path
    numbered = (path.with_stem(f"{path.stem}-{number}") for number in count(2))
    return next(candidate for candidate in numbered if not candidate.exists())


def _shown(path: Path) -> str:
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)

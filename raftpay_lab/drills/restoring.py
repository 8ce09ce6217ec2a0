"""Restores a backup in one call, without the checks and the advice of `raftpay restore`."""

from collections.abc import Callable

from raftpay.backup.rebuild import LazyRestore, rebuild_ledger
from raftpay.backup.repository import BackupRepository, RestoreRecipe
from raftpay.config import ClusterConfig
from raftpay.failover.restore import RestoreSummary, restore_into, scratch_folder
from raftpay.ledger.snapshot.window import WindowSizes


def restore(
    backups: BackupRepository,
    recipe: RestoreRecipe,
    config: ClusterConfig,
    now_ns: int,
    *,
    sizes: WindowSizes,
    on_damage: Callable[[str], None] | None = None,
    is_copy: bool = False,
    point: str = "",
    lazy: LazyRestore | None = None,
) -> RestoreSummary:
    """Restore a backup into the data directories of a new cluster.

    `on_damage` and `lazy` are passed to `rebuild_ledger`, and `is_copy` and `point` to `restore_into`. Raises the
    errors of `restore_into`. If the backup is damaged, it raises CorruptionError and leaves the directories empty.
    """
    state = rebuild_ledger(
        backups, recipe, scratch_folder(next(iter(config.nodes.values())).data), sizes, on_damage=on_damage, lazy=lazy
    )
    return restore_into(recipe.cluster_id, state, config, now_ns, is_copy=is_copy, point=point)

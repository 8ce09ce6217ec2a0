"""The manual's own commands, with a folder in place of the bucket."""

from pathlib import Path
from typing import Final

from tests.docs.manual import block

# Not below /mnt/backup or /run, where the unit lets a node write anyway.
BACKUP: Final = Path("/var/local/pay")
NODES: Final = ("n1", "n2", "n3")


def for_node(text: str, node: str) -> str:
    return text.replace("n1", node).replace("host1", host_of(node))


def host_of(node: str) -> str:
    return node.replace("n", "host")


_FOLDER: Final = ("s3://pay-backup/pay", BACKUP.as_uri())


def init() -> str:
    return block("init-cluster", _FOLDER, (" --backup-env aws.env", ""))


def install(*nodes: str) -> str:
    return block("install-hosts", ("1 2 3", " ".join(node.removeprefix("n") for node in nodes)))


def status_on_a_host() -> str:
    return block("status-on-a-host")


def bootstrap() -> str:
    return block("bootstrap")


def check() -> str:
    return block("check-deployment", _FOLDER)


def renew(node: str) -> str:
    return for_node(block("install-certificates"), node)


def _release(version: str) -> tuple[str, str]:
    return "release=0.15.0", f"release={version}"


def install_release(version: str) -> str:
    return block("install-release", _release(version))


def upgrade(node: str, version: str) -> str:
    return for_node(block("upgrade-node", _release(version)), node)


def upgrade_other_host(version: str) -> str:
    return block("upgrade-other-host", _release(version))


def refresh_installers(clone: Path) -> str:
    return block("refresh-installers", ("CLONE", str(clone)))


def manage_access() -> str:
    tokens = block("add-token") + block("add-limited-token") + block("rotate-token") + block("revoke-token")
    return tokens + block("renew-certificates") + block("copy-certificates") + block("install-certificates")


def backup_upkeep() -> str:
    return block("test-backup", ("URL", BACKUP.as_uri())) + block("expire-backups", _FOLDER)


def rebuild_n3() -> str:
    return block("replace-disk")


def pause() -> str:
    return block("pause-for-maintenance")


def quota_queries() -> str:
    return block("count-quota-use")


def set_up_verify_host(wheel: str) -> str:
    for_a_bucket = ("install -m 600 backup.env", "#")
    return block("set-up-verify-host", ("WHEEL", wheel), ("URL", BACKUP.as_uri()), for_a_bucket)


def move_data_aside(node: str) -> str:
    return for_node(block("move-data-aside"), node)


def fetch_old_data(node: str) -> str:
    return for_node(block("fetch-old-data"), node)


def restore_on_the_first_host() -> str:
    return block("restore-first-host", ("URL", BACKUP.as_uri()))


def restore_on_the_other_hosts(ticket: str) -> str:
    function = restore_on_the_first_host().partition("began=")[0]
    return function + block("restore-other-hosts", ("TICKET", ticket))


def read_restore_log(node: str, began: str) -> str:
    return for_node(block("read-restore-log", (" --follow", ""), ("$began", began)), node)


def start_restored_nodes() -> str:
    return block("start-restored-nodes")


def restore() -> str:
    return block("restore-here", ("URL", BACKUP.as_uri()))


def copy_restored_data(node: str) -> str:
    return for_node(block("copy-restored-data"), node)

"""The manual's own commands, cut down from five hosts to one in each zone, and with a folder in place of the bucket."""

from pathlib import Path
from typing import Final

from tests.manual import ROOT, blocks

# Not below /mnt/backup or /run, where the unit lets a node write anyway.
BACKUP: Final = Path("/var/local/pay")
NODES: Final = ("n1", "n3", "n4")
PAGES: Final = (*ROOT.glob("docs/operate/*.md"), *ROOT.glob("docs/recover/*.md"), ROOT / "docs/runbook.md")


def commands(marker: str, *changes: tuple[str, str]) -> str:
    """The one shell block of PAGES that has this marker. Each change is a text, and what replaces it."""
    found = [block for page in PAGES for block in blocks(page, "sh") if marker in block]
    assert len(found) == 1, f"{len(found)} shell blocks of the manual have {marker!r}, and the test needs one"
    (text,) = found
    for old, new in changes:
        assert old in text, f"the block with {marker!r} no longer has {old!r}"
        text = text.replace(old, new)
    return text


def for_node(text: str, node: str) -> str:
    return text.replace("n1", node).replace("host1", host_of(node))


def host_of(node: str) -> str:
    return node.replace("n", "host")


_FOLDER: Final = ("s3://pay-backup/pay", BACKUP.as_uri())
_LEFT_OUT: Final = (" --node n2=host2", ",n2", " --node n5=host5", ",n5", " --backup-env aws.env")


def init() -> str:
    return commands("--node n5=host5 \\\n    --zone main", _FOLDER, *((text, "") for text in _LEFT_OUT))


def install(*nodes: str) -> str:
    return commands("install.sh dist", ("1 2 3 4 5", " ".join(node.removeprefix("n") for node in nodes)))


def status_on_a_host() -> str:
    return commands("sudo /opt/raftpay/bin/raftpay status")


def bootstrap() -> str:
    return commands("cd pay\nraftpay found\n")


def check() -> str:
    return commands('$(cat tls/shop.token)" https://host1', _FOLDER)


def renew(node: str) -> str:
    return for_node(commands("install.sh --renew"), node)


def upgrade(node: str) -> str:
    return for_node(commands("--find-links dist"), node)


def offer_old_wheel(node: str, wheel: str) -> str:
    return for_node(commands("scp OLD_WHEEL", ("OLD_WHEEL", wheel)), node)


def access_page() -> str:
    return "".join(blocks(ROOT / "docs/operate/access.md", "sh")).replace(" n2", "")


def backup_upkeep() -> str:
    return commands("backup status --from", ("URL", BACKUP.as_uri())) + commands("backup expire --from", _FOLDER)


def rebuild_n3() -> str:
    return commands("node rebuild --config /var/lib/raftpay/cluster.toml --name n3\n")


def pause() -> str:
    return commands('maintenance --for 2h --reason "new kernel"')


def quota_queries() -> str:
    return commands("count(*) FROM accounts")


def set_up_verify_host(wheel: str) -> str:
    for_a_bucket = ("install -m 600 backup.env", "#")
    return commands("--now raftpay-verify.timer", ("WHEEL", wheel), ("URL", BACKUP.as_uri()), for_a_bucket)


def move_data_aside(node: str) -> str:
    return for_node(commands("data-n1 /var/lib/raftpay/n1-old"), node)


def fetch_old_data(node: str) -> str:
    return for_node(commands("scp -rp host1:n1-old"), node)


def restore_on_the_first_host() -> str:
    return commands("restore_on host1", ("URL", BACKUP.as_uri()))


def restore_on_the_other_hosts(ticket: str) -> str:
    function = restore_on_the_first_host().partition("began=")[0]
    return function + commands("restore_on host$n", ("2 3 4 5", "3 4"), ("TICKET", ticket))


def read_restore_log(node: str, began: str) -> str:
    return for_node(commands("journalctl --unit raftpay-restore", (" --follow", ""), ("$began", began)), node)


def start_restored_nodes() -> str:
    return commands("systemctl start raftpay@n$n", ("1 2 3 4 5", "1 3 4"))


def restore() -> str:
    return commands("restore --from URL --identity backup.identity\n", ("URL", BACKUP.as_uri()))


def copy_restored_data(node: str) -> str:
    return for_node(commands("scp -rp data-n1"), node)

"""The manual's own commands, cut down from five hosts to one in each zone, and with a folder in place of the bucket."""

from pathlib import Path
from typing import Final

from tests.test_docs import ROOT, blocks

# Not below /mnt/backup or /run, where the unit lets a node write anyway.
BACKUP: Final = Path("/var/local/pay")
NODES: Final = ("n1", "n3", "n4")


def commands(marker: str, *changes: tuple[str, str]) -> str:
    """The one shell block in docs/operate that has this marker. Each change is a text, and what replaces it."""
    found = [block for page in ROOT.glob("docs/operate/*.md") for block in blocks(page, "sh") if marker in block]
    assert len(found) == 1, f"{len(found)} shell blocks in docs/operate have {marker!r}, and the test needs one"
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

"""The examples of the documentation, run as a reader would: each page in one program, against a cluster of processes.

What a line prints stands behind it as a comment, and has to be what it prints.
"""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest

from raftpay import Client, OutcomeUnknown, Transfer
from raftpay.ops.local import LocalCluster
from tests import protocol_page
from tests.payments.scripted_node import Fate, ScriptedNode

ROOT: Final = Path(__file__).resolve().parent.parent
BLOCK: Final = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
PRINTED: Final = re.compile(r"^\s*print\(.*\)  # (.*)$", re.MULTILINE)


def test_the_reference_of_the_protocol_is_that_of_the_table() -> None:
    """Else run `python -m tests.protocol_page`."""
    assert protocol_page.PAGE.read_text() == protocol_page.page()


@pytest.mark.parametrize(
    "page", ["README.md", "docs/guides/ledger.md", "docs/guides/client.md", "docs/reference/protocol.md"]
)
def test_the_examples_of_a_page_print_what_they_say(page: str, cluster: LocalCluster, tmp_path: Path) -> None:
    program = "\n".join(BLOCK.findall((ROOT / page).read_text()))
    expected = PRINTED.findall(program)
    # Where `raftpay up` would have made it.
    (tmp_path / "raftpay-data").symlink_to(cluster.directory)

    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, cwd=tmp_path)

    assert expected
    assert (done.stdout.splitlines(), done.stderr) == (expected, "")


def test_the_loop_that_pays_an_order_ends_if_the_books_are_restored_meanwhile() -> None:
    (example,) = (
        block for block in BLOCK.findall((ROOT / "docs/guides/client.md").read_text()) if "def pay_order" in block
    )
    fates = {1: Fate.DROP_AFTER, 2: Fate.RESTORED, 3: Fate.RESTORED}
    with ScriptedNode(lambda number: fates.get(number, Fate.ANSWER)) as node, Client([node.address]) as client:
        names: dict[str, Any] = {"client": client, "Transfer": Transfer}  # Any: what a program defines
        exec(example.partition("\norder = ")[0], names)

        with pytest.raises(OutcomeUnknown, match="an earlier attempt may have happened"):
            names["pay_order"](Transfer("order", "shop", "till", 1))

"""A command that raftpay prints means the same when it is pasted into a shell."""

import subprocess
from pathlib import Path

from raftpay.shell import shell_quote


def test_a_shell_reads_each_value_as_one_unchanged_word(processes):
    values = ["order$17", "two words", "it's", '"', "`id`", "a;b", "*", "~", "a\\b", "#1", "!!", "家賃", "a\nb", ""]

    printed = subprocess.check_output(["sh", "-c", f"printf '%s\\0' {shell_quote(*values)}"], text=True)

    assert printed.split("\0")[:-1] == values


def test_only_a_value_that_needs_quotes_gets_them():
    assert shell_quote("n1", 17, Path("pay/cluster.toml"), Path("my site")) == "n1 17 pay/cluster.toml 'my site'"

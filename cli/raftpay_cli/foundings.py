"""Bootstrap ids as people type them."""

import re

import click


def parse_bootstrap_id(founding: str) -> int:
    """Raises click.BadParameter."""
    if not re.fullmatch("(0x)?[0-9a-f]{1,16}", founding.strip().lower()):
        raise click.BadParameter(f"found {founding!r}, expected a bootstrap id as `raftpay backup list` shows it")
    return int(founding, 16)

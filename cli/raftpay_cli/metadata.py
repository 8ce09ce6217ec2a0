"""Metadata on the command line: the option `--metadata KEY=VALUE`, and pairs as text."""

import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Final, TypeVar

import click

_Function = TypeVar("_Function", bound=Callable[..., object])

STORE_HELP: Final = "A pair of your own, to search by later. Repeatable."
SEARCH_HELP: Final = "Only those with this pair. Repeatable."


def metadata_option(help_text: str = STORE_HELP) -> Callable[[_Function], _Function]:
    """The command gets `metadata`, a dict."""
    return click.option(
        "--metadata",
        multiple=True,
        metavar="KEY=VALUE",
        callback=lambda _, __, words: parse_metadata(words),
        help=help_text,
    )


def parse_metadata(words: Sequence[str]) -> dict[str, str]:
    pairs: dict[str, str] = {}
    for word in words:
        key, equals, value = word.partition("=")
        if not key or not equals:
            raise click.BadParameter(f"found {word!r}, expected KEY=VALUE, as in order=17")
        if pairs.setdefault(key, value) != value:
            raise click.BadParameter(f"{key} has two values: {pairs[key]!r} and {value!r}")
    return pairs


def format_metadata(metadata: Mapping[str, str]) -> str:
    """As they would be typed."""
    return " ".join(f"{key}={shlex.quote(value)}" for key, value in metadata.items())

"""The generated pages of docs/reference. Each has a written introduction; everything below MARK comes from the code."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from tools.reference import cli, conditions, documents, http_api, metrics, protocol, python, results

FOLDER: Final = Path(__file__).resolve().parents[2] / "docs" / "reference"
MARK: Final = "*The rest of this page is generated from the code by `make reference`.*\n"
GENERATORS: Final[dict[Path, Callable[[], Iterable[str]]]] = {
    FOLDER / "cli.md": cli.blocks,
    FOLDER / "conditions.md": conditions.blocks,
    FOLDER / "http.md": http_api.blocks,
    FOLDER / "json.md": documents.blocks,
    FOLDER / "metrics.md": metrics.blocks,
    FOLDER / "protocol.md": protocol.blocks,
    FOLDER / "python.md": python.blocks,
    FOLDER / "results.md": results.blocks,
}


def generated(page: Path) -> str:
    """The page as it should be."""
    introduction, mark, _ = page.read_text().partition(MARK)
    assert mark, f"{page} lacks the line {MARK}"
    return introduction + mark + "\n" + "\n\n".join(filter(None, GENERATORS[page]())) + "\n"

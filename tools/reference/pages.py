"""The generated files of docs/reference. A page has a written introduction; all below MARK comes from the code."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from tools.reference import cli, conditions, http_api, metrics, protocol, python, results

FOLDER: Final = Path(__file__).resolve().parents[2] / "docs" / "reference"
MARK: Final = "*The rest of this page is generated from the code by `make reference`.*\n"
OPENAPI: Final = FOLDER / "openapi.json"
GENERATORS: Final[dict[Path, Callable[[], Iterable[str]]]] = {
    FOLDER / "cli.md": cli.blocks,
    FOLDER / "conditions.md": conditions.blocks,
    FOLDER / "http.md": http_api.blocks,
    FOLDER / "metrics.md": metrics.blocks,
    FOLDER / "protocol.md": protocol.blocks,
    FOLDER / "python.md": python.blocks,
    FOLDER / "results.md": results.blocks,
}
GENERATED_FILES: Final = [*GENERATORS, OPENAPI]


def generated(page: Path) -> str:
    """Return the text that the file should have."""
    if page == OPENAPI:
        return http_api.openapi_text()
    introduction, mark, _ = page.read_text().partition(MARK)
    assert mark, f"{page} lacks the line {MARK}"
    return introduction + mark + "\n" + "\n\n".join(filter(None, GENERATORS[page]())) + "\n"

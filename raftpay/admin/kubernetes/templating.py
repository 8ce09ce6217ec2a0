"""Fills in the YAML templates of this package. `make reference` makes the manifests in deploy/ from them too.

The placeholder `${name}` is replaced by the value of that name, in YAML's flow style. If the value is None, the line is
left out. If the value is a tuple, the line is repeated for each item. A line has at most one placeholder.

For example, with the values {"port": 7300, "zone": None}, the line `port: ${port}` becomes `port: 7300`, and the line
`zone: ${zone}` disappears.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

TEMPLATES: Final = Path(__file__).with_name("templates")
_PLACEHOLDER: Final = re.compile(r"\$\{(?P<name>\w+)\}")
# A text needs no quotes if it matches this pattern, unless YAML would read it as one of the keywords below.
_PLAIN: Final = re.compile(r"(?:--|/)?[A-Za-z][\w./=:-]*\w", re.ASCII)
_KEYWORDS: Final = ("true", "false", "yes", "no", "on", "off", "null")


def render(template: str, values: Mapping[str, object]) -> str:
    """Return the text of templates/TEMPLATE.yaml with its placeholders filled in."""
    lines = []
    for line in (TEMPLATES / f"{template}.yaml").read_text().splitlines(keepends=True):
        placeholder = _PLACEHOLDER.search(line)
        if placeholder is None:
            lines.append(line)
        elif (value := values[placeholder["name"]]) is not None:
            items = value if isinstance(value, tuple) else (value,)
            lines += [line.replace(placeholder.group(), flow_yaml(item)) for item in items]
    return "".join(lines)


def flow_yaml(value: object) -> str:
    """Return a value as YAML on one line. A text that could be read as anything else is quoted."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{flow_yaml(key)}: {flow_yaml(item)}" for key, item in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(flow_yaml, value))}]"
    if isinstance(value, str) and _PLAIN.fullmatch(value) and value.lower() not in _KEYWORDS:
        return value
    return json.dumps(value, ensure_ascii=False)

"""Counts the lines of code, and those of glue: code that exists only because the ledger is a second store.

The comment `# glue:PURPOSE` marks its own line, and `# glue:PURPOSE+N` marks N lines from its own on. Blank lines,
comments and imports do not count. Give it files to count those instead of the application's.
"""

import re
import sys
from collections import Counter
from pathlib import Path

MARK = re.compile(r"# glue:([a-z-]+)(?:\+(\d+))?")

glue = Counter()
for path in map(Path, sys.argv[1:] or sorted((Path(__file__).parents[1] / "shop").glob("*.py"))):
    lines = path.read_text().splitlines()
    is_code = [bool(line.strip()) and not line.lstrip().startswith(("#", "from ", "import ")) for line in lines]
    marks = [(place, mark) for place, line in enumerate(lines) if (mark := MARK.search(line))]
    marked = {place + offset: mark[1] for place, mark in marks for offset in range(int(mark[2] or 1))}
    own = Counter(purpose for place, purpose in marked.items() if place < len(lines) and is_code[place])
    glue += own
    print(f"{path.name:16} {sum(is_code):4} lines, {own.total():3} glue")
print(f"glue: {glue.total()}", dict(glue.most_common()))

"""docs/reference/conditions.md and deploy/alerts.yaml, from the table in raftpay/health/conditions.py."""

import json
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

from raftpay.health.conditions import CONDITIONS, RUNBOOK, HealthCondition
from tools.reference.markdown import table

ALERTS = Path(__file__).resolve().parents[2] / "deploy/alerts.yaml"
HEAD = """\
# Alert rules for Prometheus (docs/operate/monitor.md), made from raftpay/health/conditions.py by `make reference`.
# Scrape the nodes of each cluster as one job whose name begins with "raftpay".
# Each runbook_url is a path in the repository: set the external label raftpay_docs to the URL of your copy, with a
# final slash. critical: payments have stopped, or a disaster would lose some. warning: act before the next failure.
groups:
  - name: raftpay
    rules:
"""


def expression(name: str) -> str:
    row = CONDITIONS[name]
    assert row.alert.expression or row.check, f"{name} needs a sign or an expression"
    holds = f'raftpay_condition{{condition="{name}"}} == 1'
    # By job, so that the wait does not begin anew with each leader.
    return row.alert.expression or (holds if "{node}" in row.title else f"max by (job) ({holds})")


def severity(row: HealthCondition) -> str:
    return "critical" if row.is_critical else "warning"


def way_out(name: str) -> str:
    anchor = CONDITIONS[name].runbook_anchor
    return f"docs/reference/conditions.md#{name}" if anchor is None else f"{RUNBOOK}#{anchor}"


def alerts() -> str:
    text = HEAD
    for name, row in CONDITIONS.items():
        summary = row.alert.summary or "{{ $labels.job }}: " + row.title.format(node="{{ $labels.instance }}")
        lines = textwrap.fill(expression(name), 110, break_on_hyphens=False, break_long_words=False)
        text += f"""\
      - alert: Raftpay{row.alert.name}
        expr: >-
{textwrap.indent(lines, " " * 10)}
        for: {row.alert.wait}
        labels: {{severity: {severity(row)}}}
        annotations:
          summary: {json.dumps(summary)}
          runbook_url: "{{{{ $externalLabels.raftpay_docs }}}}{way_out(name)}"
"""
    return text


def blocks() -> Iterator[str]:
    yield table(
        ["condition", "severity", "`status` exits with"],
        [(f"[{name}](#{name})", severity(row), row.exit_code) for name, row in CONDITIONS.items()],
    )
    for name, row in CONDITIONS.items():
        title = row.title.format(node="a node")
        metrics = ", ".join(f"`{one}`" for one in dict.fromkeys(re.findall(r"raftpay_\w+|\bup\b", expression(name))))
        yield f"## {name}"
        yield " ".join(filter(None, [f"{title[0].upper()}{title[1:]}.", row.when, row.effect]))
        yield f"**What to do:** {row.advice.format(node='NAME')}"
        if row.runbook_anchor is not None:
            yield f"The runbook has [the steps](../runbook.md#{row.runbook_anchor})."
        yield f"Alert `Raftpay{row.alert.name}`, after {row.alert.wait}, from {metrics}. Cause: `{row.cause}`."

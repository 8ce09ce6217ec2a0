"""Reads from a step's output how much it has checked. Each function raises ValueError if that is missing or 0."""

import json
import re
from collections.abc import Callable
from typing import Any

from tools.release_check.runner import Counts


def total(pattern: str, output: str) -> int:
    """Returns the sum of the numbers that the pattern's group finds."""
    found = sum(int(number.replace(",", "")) for number in re.findall(pattern, output, re.MULTILINE))
    if not found:
        raise ValueError(f"nothing is like `{pattern}`")
    return found


def totals(**patterns: str) -> Callable[[str], Counts]:
    return lambda output: {name: total(pattern, output) for name, pattern in patterns.items()}


def lines(name: str, pattern: str, expected: int) -> Callable[[str], Counts]:
    def read(output: str) -> Counts:
        found = len(re.findall(pattern, output, re.MULTILINE))
        if found < expected:
            raise ValueError(f"found {found} lines like `{pattern}`, expected {expected}")
        return {name: found}

    return read


def last(pattern: str, output: str) -> str:
    found: list[str] = re.findall(pattern, output, re.MULTILINE)
    if not found:
        raise ValueError(f"nothing is like `{pattern}`")
    return found[-1]


def document(output: str, *keys: str) -> list[Any]:
    """Returns these values of the last JSON object that begins a line."""
    found, _ = json.JSONDecoder().raw_decode(last(r"(?s)\A.*^(\{.*)", output))
    if missing := [key for key in keys if not found.get(key)]:
        raise ValueError(f"the report has no {missing[0]}")
    return [found[key] for key in keys]


def of_pytest(output: str) -> Counts:
    summary = last(r"^=* ?(\d+ \w+.*) in \d+\.\d+s", output)
    skipped = total(r"(\d+) skipped", summary) if "skipped" in summary else 0
    return {"tests": total(r"(\d+) passed", summary), "skipped": skipped}


def of_coverage(output: str) -> Counts:
    line = last(r"^all +(.* branches .*)", output)
    percent = float(last(r"\(([\d.]+) %\)", line))
    return {"reached": total(r"^([\d,]+) of", line), "branches": total(r"of ([\d,]+)", line), "percent": percent}


def of_simulator(output: str) -> Counts:
    seeds, hours = document(output, "seeds", "simulated_hours")
    return {"seeds": seeds, "hours": hours}


def of_fault_drill(output: str) -> Counts:
    strikes, calls = document(output, "strikes", "checked_calls")
    return {"faults": len(strikes), "calls": sum(calls.values())}


def of_upgrades(output: str) -> Counts:
    faults, calls, upgrades = document(output, "faults", "operations_checked", "upgrades")
    return {"faults": faults, "calls": calls, "upgrades": upgrades}


def of_sanitizer(output: str) -> Counts:
    line = last(r"^\d+ seeds, .*: no difference$", output)
    return of_pytest(output) | {"transfers": total(r"([\d,]+) transfers", line)}

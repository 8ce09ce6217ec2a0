"""Keeps Schemathesis from calling a request valid that is not. test_openapi.py has it load this."""

import re
from urllib.parse import unquote

import schemathesis


@schemathesis.hook
def filter_case(context, case):
    return not (_is_repeated_file(case) or _has_mangled_id(case))


@schemathesis.hook
def map_case(context, case):
    """JSON Schema takes 5.0 for an integer. The document says in words that the gateway does not."""
    if isinstance(case.body, dict) and repr(body := _without_fractions(case.body)) != repr(case.body):
        case.body = body
    return case


def _is_repeated_file(case):
    """The header's description says that it does not apply to payment files."""
    return case.path == "/v1/iso20022" and (case.headers or {}).get("Raftpay-Repeat") == "true"


def _has_mangled_id(case):
    """It takes the valid id `a%0c` for one that is percent-encoded already, and so sends a form feed."""
    in_path = unquote(str((case.path_parameters or {}).get("id", "")))
    return case.meta.generation.mode.is_positive and re.search(r"[^!-~]", in_path) is not None


def _without_fractions(value):
    if isinstance(value, dict):
        return {key: _without_fractions(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_without_fractions(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value

"""What the OpenAPI document says in words, which Schemathesis cannot read. test_openapi.py has it load this."""

import schemathesis


@schemathesis.hook
def filter_case(context, case):
    """A payment file cannot be sent as a repeat."""
    return not (case.path == "/v1/iso20022" and str((case.headers or {}).get("Raftpay-Repeat")).lower() == "true")

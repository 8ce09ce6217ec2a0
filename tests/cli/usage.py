"""Any mistyped flag gives exit code 2, so a test that expects that code also checks the message."""

from raftpay_cli.exits import ExitCode


def assert_usage_error(done, message):
    assert done.exit_code == ExitCode.USAGE, done.output
    assert message in done.stderr, done.stderr

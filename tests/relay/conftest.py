import pytest


@pytest.fixture(autouse=True)
def _quick_reports(set_timer):
    """For relays in this process."""
    for name in ("position.REPORT_S", "position.IDLE_REPORT_S", "follower.SAVE_S", "delivery.PAUSE_S_MAX"):
        set_timer(f"raftpay.relay.{name}", 0.03)

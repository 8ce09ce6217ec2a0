from contextlib import ExitStack, closing

import pytest

from tests.campaigns.runbook.deployment import Site


@pytest.fixture
def make_site(processes, tmp_path, monkeypatch):
    with ExitStack() as opened:

        def make(**options):
            made = opened.enter_context(closing(Site(tmp_path, **options)))
            monkeypatch.chdir(tmp_path / "pay")
            return made

        yield make


@pytest.fixture
def site(make_site):
    return make_site().found()

"""The certificates that the tests of TLS share."""

from pathlib import Path

import pytest

from raftpay.admin import certificates


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The certificates of the clusters "pay", and in the folder "other" of one with the same name."""
    folder = tmp_path_factory.mktemp("tls")
    for place in (folder, folder / "other"):
        certificates.make_authorities("pay", place)
        for node in ("n1", "n2"):
            certificates.make_node_certificate("pay", place, node)
        certificates.make_client_certificate("pay", place, "alice")
    certificates.make_client_certificate("pay", folder, "late", days=-1)
    return folder

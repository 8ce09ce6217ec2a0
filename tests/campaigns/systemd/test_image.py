"""deploy/Containerfile builds with buildah, and its image runs."""

import json
from functools import partial
from pathlib import Path

import pytest

from tests.campaigns.containers import images
from tests.campaigns.systemd import debian


def test_the_image_builds_and_passes_the_demo_with_the_compiled_ledger(outside_programs, tmp_path: Path) -> None:
    if reason := debian.obstacle():
        pytest.skip(f"building the image {reason}")
    buildah = partial(images.buildah, tmp_path)

    image = buildah("pull", "--quiet", f"docker-archive:{images.present()}")

    config = json.loads(buildah("inspect", "--type=image", image))["OCIv1"]["config"]
    inside = ["run", "--cap-drop=all", buildah("from", "--pull-never", image), "--"]
    assert buildah(*inside, "id", "-u") == "10001"
    assert "(ledger: compiled)" in buildah(*inside, *config["Entrypoint"], "--version")
    # It exits with 0 only if all its checks pass.
    buildah(*inside, *config["Entrypoint"], "demo", "--payments=3000", "--out=/tmp/demo")

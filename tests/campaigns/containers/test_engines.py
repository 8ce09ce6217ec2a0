"""Sites run on a real Kubernetes and a real Docker. `pytest -rP` shows the longest pause of each event."""

import pytest

from tests.campaigns.containers import images, lab
from tests.releases.table import RELEASES

pytestmark = pytest.mark.usefixtures("outside_programs")


@pytest.fixture(autouse=True)
def containers_can_run():
    if reason := lab.obstacle():
        pytest.skip(f"running containers {reason}")


def run(engine, story, folder, *more_images):
    results = lab.run_story(
        engine, f"tests.campaigns.containers.{story}", [images.base(), images.present(), *more_images], folder
    )
    print(*results, sep="\n")  # noqa: T201
    return results


def test_three_zones_on_kubernetes_keep_each_payment_once_through_upkeep_and_faults(earlier_releases, tmp_path):
    assert run("kubernetes", "kubernetes_story", tmp_path, images.of_release(RELEASES[-1]))


def test_a_site_of_the_last_release_is_updated_and_keeps_its_overloaded_gateway(earlier_releases, tmp_path):
    assert run("kubernetes", "earlier_site_story", tmp_path, images.of_release(RELEASES[-1]))


def test_the_plain_manifests_and_a_shared_backup_folder_work_on_kubernetes(tmp_path):
    assert run("kubernetes", "plain_story", tmp_path)


def test_an_ordinary_user_runs_a_site_under_compose(tmp_path):
    assert run("docker", "compose_story", tmp_path)

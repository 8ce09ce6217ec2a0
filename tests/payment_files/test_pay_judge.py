"""Some stories of the judge. `make test-payment-stories` plays fresh ones."""

import pytest

from tests.payment_files.iso20022.message_story import MessageStory
from tests.payment_files.pay_judge import judge

pytestmark = pytest.mark.medium


# Commands interrupted at once leave sockets behind until their process ends, which is this one.
@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("first", range(0, 24, 8))
def test_a_payer_who_follows_the_advice_pays_everybody_once(first: int) -> None:
    stories = [judge(seed) for seed in range(first, first + 8)]

    assert all(story.month for story in stories)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_payer_who_follows_the_answers_to_messages_pays_everybody_once() -> None:
    stories = [judge(seed, MessageStory) for seed in range(12)]

    assert all(story.month for story in stories)

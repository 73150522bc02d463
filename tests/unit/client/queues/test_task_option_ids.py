"""The `key` and `unique_id` options of Celery and Dramatiq accept any value."""

from dss.base.limits import DEDUP_ID_CHARS_MAX
from dss.client.queues.task_options import id_text


def test_long_texts__fit_the_limit_and_stay_distinct():
    first, second = (id_text("x" * 1_000 + end) for end in "ab")
    assert first != second
    assert len(first) <= DEDUP_ID_CHARS_MAX


def test_other_values__are_converted_or_ignored():
    assert list(map(id_text, ("a", 0, "", None, ["a"]))) == ["a", "0", None, None, None]

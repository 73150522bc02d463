"""Which cache keys count as control state."""

import pytest

from dss.base.control_keys import is_control_key
from dss.base.names import fitting_key


@pytest.mark.parametrize("prefix", ["celery/", "celery/eu", "shop/", "shop/eu/", "shop/{eu}:"])
def test_celery_state_in_any_namespace__is_control_state(prefix: str) -> None:
    names = [
        "revoked", "revoked/4f1c", "revoked/order/7", "chord/4f1c/12", "chord/4f1c/counter",
        "results_chord/4f1c/size", f"chord/{'x' * 300}/size", "exchange/reply.celery.pidbox",
        "beat/shop/send reports",
    ]  # fmt: skip
    assert [name for name in names if not is_control_key(fitting_key(prefix + name))] == []


def test_last_run_of_a_worker_schedule__is_control_state() -> None:
    assert is_control_key("dss/schedules/mail/digest")


def test_results_sessions_and_similar_application_keys__are_not_control_state() -> None:
    keys = [
        "celery/task/4f1c", "celery/group/4f1c", "dss/results/exchange/1", "revoked/7",
        "django::1:page/exchange/usd", "hosts/heartbeat/eu/1", "songs/chord/c/minor",
        "songs/beat/7", "rates/exchange/usd/eur", "exchange/usd", "users/7/revoked_at",
    ]  # fmt: skip
    assert list(filter(is_control_key, keys)) == []

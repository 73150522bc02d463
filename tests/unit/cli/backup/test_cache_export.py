"""How `dss backup` downloads cache values from slow and failing nodes."""

import json
import time
from itertools import product
from unittest.mock import Mock
from uuid import uuid4

import msgspec
import pytest
from celery import Celery
from django.contrib.sessions.backends import cache, cached_db

import dss.celery  # noqa: F401 - registers the backend
from dss.base.errors import Unavailable
from dss.base.task_formats import DJANGO_PREFIX, worker_result_key
from dss.cli.backup.cache_export import CacheFetcher, kind_of
from dss.cli.common.http import CliError, Problem, Response
from dss.dramatiq import DssResultBackend
from dss.server.storage.cache_files import SavedValue

REVOKED, CHUNK = "celery/revoked/1", f"celery/message/{'0' * 32}/1"


@pytest.fixture(autouse=True)
def skip_sleeps(fake_clock):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "sleep", fake_clock.advance)
        yield


def page(*keys, next=None):
    return Response(200, {}, json.dumps({"keys": keys, "next": next}).encode(), "")


def values(*keys):
    saved = [key and SavedValue(key, b"v", "", 0, 0) for key in keys]
    return Response(200, {}, msgspec.msgpack.encode(saved), "")


def problem(status, code=""):
    return Problem(status, {"code": code}, "node")


def fetch(*responses, wait_s=60):
    client = Mock(request=Mock(side_effect=responses))
    return CacheFetcher(client, ["app/"], wait_s), client.request


def test_export__follows_pages_and_partial_responses_for_the_chosen_keys():
    first = page("app/gone", "app/a", "other", REVOKED, next="x")
    fetcher, request = fetch(
        first, values(None, "app/a"), values(REVOKED), page(CHUNK), values(CHUNK)
    )
    assert [each.key for each in fetcher.values()] == ["app/a", REVOKED, CHUNK]
    requested = [call.args[3]["keys"] for call in request.call_args_list if call.args[3]]
    assert requested == [["app/gone", "app/a", REVOKED], [REVOKED], [CHUNK]]


@pytest.mark.parametrize(
    ("error", "attempts"), [(problem(403), 1), (problem(429), 3), (CliError("unreachable"), 3)]
)
def test_request_fails__only_an_outage_is_retried_and_only_for_the_wait(error, attempts):
    fetcher, request = fetch(page(REVOKED), *[error] * 9, wait_s=1)
    with pytest.raises(Unavailable, match=str(error)):
        list(fetcher.values())
    assert request.call_count == 1 + attempts


def test_kinds__match_the_keys_that_the_integrations_build():
    task_id, chunk = str(uuid4()), f"/{uuid4().hex}/0"
    results = [worker_result_key("team/" + "q" * 600, "0-1"), DJANGO_PREFIX + task_id]
    for namespace, prefix in product(("celery", "shop"), ("", "eu", "{eu}:", "a/b")):
        app = Celery(backend=f"dss://127.0.0.1:1/{namespace}", set_as_current=False)
        app.conf.result_backend_transport_options = {"global_keyprefix": prefix}
        for make in (app.backend.get_key_for_task, app.backend.get_key_for_group):
            results += [app.backend.cache_key(make(each)) for each in (task_id, "order/7")]
        message = Mock(actor_name="mail.send", message_id=task_id)
        results.append(DssResultBackend(Mock(), namespace=namespace).build_message_key(message))
    assert {kind_of(key + end) for key in results for end in ("", chunk)} == {"results"}
    assert kind_of(f"django:a:a:1:{cache.KEY_PREFIX}x") == "sessions"
    others = [f"django:::1:{cached_db.KEY_PREFIX}x", "django:::1:a/task/1", "task/1", "a/subtask/1"]
    assert set(map(kind_of, others)) == {"cache"}


def test_keys_that_cannot_be_results__are_never_read():
    others = [f"user/{number}" for number in range(999)]
    fetcher, request = fetch(page(*others, next="x"), page("flask:view//task/7", "task/7"))
    assert (list(fetcher.values()), request.call_count) == ([], 2)

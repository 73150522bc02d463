"""The tasks of each framework are recognized in stored messages, whatever the bodies hold."""

import json
import pickle
import zlib
from typing import Any

import dramatiq
import pydantic
import pytest

from dss.base.task_formats import TASK_TEXT_CHARS_MAX
from dss.celery.envelope import Envelope, encode
from dss.client import Worker
from dss.server.services.queues.task_views import TaskView, task_of

JSON, PICKLE = "application/json", "application/x-python-serialize"
V2 = {"task": "shop.pay", "id": "c1"}
ZLIB = {"compression": "application/x-gzip"}
NESTED = b"[" * 500_000 + b"]" * 500_000  # Python parses as deeply as its stack allows.


class FailsIfUnpickled:
    def __reduce__(self) -> tuple[Any, ...]:
        return pytest.fail, ("the body was unpickled",)


def celery(headers: dict[str, Any], body: bytes, content_type: str = JSON) -> TaskView | None:
    message = encode(Envelope(content_type, "utf-8", headers, {}, {}, body))
    return task_of(message.body, True, message.headers or {}, "0-1")


def test_worker_and_django_tasks__have_the_id_that_their_sender_got() -> None:
    body = json.dumps({"task": "mail", "args": [2**70], "kwargs": {"to": "Müller"}}).encode()
    arguments = f"[{2**70}]", '{"to": "Müller"}'
    assert task_of(body, False, {}, "0-1") == TaskView("worker", "mail", "0-1", *arguments)
    headers = {"django-task": '{"id": "d1", "enqueued_s": 1}'}
    assert task_of(body, False, headers, "0-1") == TaskView("django", "mail", "d1", *arguments)
    headers = {"dss-outbox-id": "o1"}
    assert task_of(body, False, headers, "0-1") == TaskView("worker", "mail", "o1", *arguments)


def test_task_with_hints__is_still_recognized() -> None:
    class Patch(pydantic.BaseModel):
        name: str | None = None

    def update(patch: Patch) -> None: ...

    update.__annotations__["patch"] = Patch
    body = Worker().task("update", convert=True)(update).prepare(Patch()).body
    assert b"dss_hints" in body
    expected = TaskView("worker", "update", "0-1", '[{"name": null}]', "{}")
    assert task_of(body, False, {}, "0-1") == expected


def test_dramatiq_message__is_decoded_unless_it_is_pickled() -> None:
    message = dramatiq.Message("default", "resize", (3,), {"w": 9}, {}, "q1")
    found = task_of(message.encode(), True, {"actor": "resize"}, "0-1")
    assert found == TaskView("dramatiq", "resize", "q1", "[3]", '{"w": 9}')
    pickled = pickle.dumps(message.asdict() | {"args": FailsIfUnpickled()})
    assert task_of(pickled, True, {"actor": "resize"}, "0-1") == TaskView("dramatiq", "resize")


def test_celery_task__shows_argsrepr_instead_of_its_arguments() -> None:
    headers = V2 | {"argsrepr": "(<card>,)", "kwargsrepr": "{}"}
    expected = TaskView("celery", "shop.pay", "c1", "(<card>,)", "{}")
    assert celery(headers, b'[["4111"], {}, {}]') == expected
    assert celery(headers, pickle.dumps(FailsIfUnpickled()), PICKLE) == expected


def test_celery_task_without_argsrepr__is_read_from_a_json_body() -> None:
    expected = TaskView("celery", "shop.pay", "c1", "[1]", "{}")
    assert celery(V2, b"[[1], {}, {}]") == expected
    assert celery(V2 | ZLIB, zlib.compress(b"[[1], {}, {}]")) == expected
    assert celery({}, json.dumps(V2 | {"args": [1], "kwargs": {}}).encode()) == expected


def test_celery_task_with_an_unreadable_body__has_no_arguments() -> None:
    expected = TaskView("celery", "shop.pay", "c1")
    assert celery(V2, pickle.dumps(FailsIfUnpickled()), PICKLE) == expected
    assert celery(V2 | ZLIB, zlib.compress(b'[["%b"], {}]' % (b"a" * 2**20))) == expected
    assert celery(V2 | ZLIB, b"not zlib") == expected
    assert celery(V2, NESTED) == expected
    stub = b"\0dss-large %b 2000000\nc1" % (b"0" * 32)
    assert task_of(stub, True, {"task": "shop.pay"}, "0-1") == expected
    assert celery(V2 | {"argsrepr": "\ud800"}, b"") == TaskView("celery", "shop.pay")


@pytest.mark.parametrize("count", [2_000, 200_000])
def test_long_name_and_arguments__are_cut(count: int) -> None:
    body = json.dumps({"task": "n" * count, "args": ["ü" * count]}, ensure_ascii=False).encode()
    found = task_of(body, False, {}, "0-1")
    assert found is not None
    assert found.name == "n" * (TASK_TEXT_CHARS_MAX - 1) + "…"
    assert found.args == '["' + "ü" * (TASK_TEXT_CHARS_MAX - 3) + "…"


@pytest.mark.parametrize("is_binary", [False, True])
@pytest.mark.parametrize(
    "body",
    [b"", b"\xff", b"[]", b"[null, null, {}]\n{}", b'{"task": 1}', b'{"task": "a", "args": 1}',
     b'{"task": "buy milk", "due": 3}', b'{"task": "\xff"}', b'{"task": "a", "args": %b}' % NESTED],
    ids=range(9),
)  # fmt: skip
def test_other_messages__are_no_tasks(body: bytes, is_binary: bool) -> None:
    for headers in ({}, {"actor": "ann", "task": "review", "django-task": "{"}):
        assert task_of(body, is_binary, headers, "0-1") is None

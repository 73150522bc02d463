"""Every Celery task's message has the headers from which its partition indexes the task."""

from uuid import uuid4

import kombu
import pytest
from celery_lab import TIMEOUT_S, Lab

from dss.base.task_ids import ID_HEADER, KIND_HEADER, RETRY_HEADER, fitting_id
from helpers.waiting import wait_until


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


def identity(message):
    return tuple(map(message.headers.get, (ID_HEADER, KIND_HEADER, RETRY_HEADER)))


@pytest.mark.parametrize("protocol", [1, 2])
def test_sent_task__has_celerys_id_and_a_repeated_id_is_not_dropped(lab, protocol):
    lab.settings["task_protocol"] = protocol
    task_ids = [str(uuid4()), "again", "again", "größe", "x" * 5_000]
    for task_id in task_ids:
        lab.task("add", 1, 2).apply_async(task_id=task_id)
    large = lab.task("length", "x" * 2**21).delay()
    pickled = lab.task("add", 1, 2).apply_async(serializer="pickle", compression="gzip")
    with lab.app.connection_for_write() as connection:
        kombu.Producer(connection).publish({"id": "no task"}, routing_key="celery", reply_to="a")
    assert list(map(identity, lab.queue().peek())) == [
        *[(fitting_id(task_id), "celery 0 add", None) for task_id in task_ids],
        (large.id, "celery 0 length", None),
        (pickled.id, "celery 0 add", None),
        (None, None, None),
    ]
    for task_id in (task_ids[0], "again", large.id):
        assert lab.queue().status(task_id).state == "waiting"


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [1, 2])
def test_running_task_sends__only_its_own_id_is_marked_as_a_retry(lab, protocol):
    lab.settings |= {"task_protocol": protocol, "task_retry_on_worker_lost": True}
    endings = ["retry", "replace", "crash", "hang"]
    ids = {then: lab.task("gated", then, then).delay().id for then in endings}
    lab.worker("-c", "4")
    for then in endings:
        lab.wait_for_run(then)
    lab.queue().pause()
    (lab.folder / "gate").touch()

    def sent():
        waiting = [one for one in lab.queue().peek() if one.state != "leased"]
        return waiting if len(waiting) == len(endings) else None

    messages = map(identity, wait_until("each task has sent one", sent, TIMEOUT_S))
    is_retry = {task_id: retry is not None for task_id, _, retry in messages}
    assert [is_retry.pop(ids[then]) for then in endings[:3]] == [True, True, True]
    assert list(is_retry.values()) == [False]


@pytest.mark.slow
def test_task_from_beat__has_its_id(lab):
    lab.settings["beat_schedule"] = {"tick": {"task": "tick", "schedule": 0.2}}
    lab.queue().create()
    lab.start("beat")
    message = wait_until("beat sends", lab.queue().peek, TIMEOUT_S)[0]
    assert identity(message)[1:] == ("celery 0 tick", None)
    assert lab.queue().status(message.headers[ID_HEADER]).id == message.id

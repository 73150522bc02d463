"""`Task.send_on_commit` with Django's transactions."""

import subprocess
import sys
from uuid import uuid4

from dss.client import sync
from helpers.processes.dss_up import environment

PROGRAM = """
import asyncio, sys
from contextlib import suppress
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import transaction
from pydantic import BaseModel
from pytest import raises
from dss import client as aio
from dss.client import sync

client = sync.connect()
queue = client.queue(sys.argv[1])
queue.create()

def task_of(worker):
    return worker.task("mail", queue=queue.name)(lambda to: None)

def view(task):
    task.send_on_commit("outside")
    before = queue.stats()["ready"]
    with transaction.atomic():
        to = ["committed"]
        task_id = task.send_on_commit(to)
        to.clear()
        with suppress(KeyError), transaction.atomic():
            task.send_on_commit("rolled back")
            raise KeyError
        for args, error in [((), aio.Invalid), ([view], TypeError), (["x" * 2**20], aio.TooLarge)]:
            with raises(error):
                task.send_on_commit(*args)
        with raises(aio.Invalid, match="priority"):
            task.with_options(priority=99).send_on_commit("urgent")
        assert queue.stats()["ready"] == before
    assert queue.status(task_id).args == '[["committed"]]'

async def main():
    async with aio.connect() as other:
        task = task_of(aio.Worker(other))
        with raises(aio.Invalid, match="sync_to_async"):
            task.send_on_commit("on the event loop")
        await sync_to_async(view)(task)

with raises(aio.Invalid, match="needs Django"):
    task_of(sync.Worker(client)).send_on_commit("without Django")
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database})
view(task_of(sync.Worker(client)))
asyncio.run(main())

class Update(BaseModel):
    name: str | None = None

@sync.Worker(client).task("update", queue=queue.name)
def update(change: Update): ...

with transaction.atomic():
    update.send_on_commit(Update())
"""


def test_both_clients__send_only_the_committed_calls_as_they_were_made(cluster):
    name, env = uuid4().hex, environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
    subprocess.run([sys.executable, "-c", PROGRAM, name], env=env, check=True, timeout=90)
    with sync.connect(cluster.endpoints()) as client:
        sent = [message.body for message in client.queue(name).receive(10)]
        client.queue(name).delete()
    assert sent.pop()["dss_hints"]["args.0"]["unset"] == {"fields": ["name"]}
    assert [body["args"] for body in sent] == [["outside"], [["committed"]]] * 2

"""A queue on three in-process nodes, with a scripted producer and worker."""

import base64
import json
import time
from urllib.parse import urlencode

from dss.base.task_ids import ID_HEADER, KIND_HEADER, RETRY_HEADER, TaskKind, new_task_id
from dss.server.core.queues.commands import SetClock
from dss.server.services.result_calls import STORE_RESULT
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.inputs.token_specs import bearer_of

HISTORY = {"history_ms": 3_600_000}


def task_headers(task_id, name="export", framework="worker", ttl_ms=60_000):
    return {ID_HEADER: task_id, KIND_HEADER: TaskKind(framework, ttl_ms, name).header}


class Jobs:
    """The queue `jobs`. Each kind of request goes to another node."""

    def __init__(self, setting):
        self.setting = setting
        self.streams = []
        self.cache_writes = []
        """The keys of the results that the nodes have stored for cancelled tasks."""
        for service in setting.services:
            service.notifier._call_cache = self._call_cache

    async def _call_cache(self, method, request, key, rights):
        if method is STORE_RESULT:
            self.cache_writes.append(key)

    async def configure(self, queue="jobs", method="PATCH", **settings):
        url = f"{self.setting.urls[0]}/v1/queues/{queue}"
        async with self.setting.http.request(method, url, json=settings) as response:
            assert response.ok, await response.text()
            return await response.json()

    async def post(self, path, node=1, **body):
        status, response = await self.setting.post(f"jobs/{path}", body, node)
        assert status < 300, response
        return response

    async def send(self, name="export", *args, **options):
        return (await self.post("messages", body={"task": name, "args": args}, **options))["id"]

    async def send_celery(self, task_id, retries=0, **options):
        headers = {"task": "shop.export", "id": task_id, "retries": retries}
        envelope = json.dumps(["application/json", "utf-8", headers]) + "\n[[], {}, {}]"
        body = base64.b64encode(envelope.encode()).decode()
        return (await self.post("messages", body_base64=body, **options))["id"]

    async def send_task(self, name="export", framework="worker", ttl_ms=60_000, **options):
        """Send a task with an id of its own, and return that id."""
        task_id = new_task_id()
        await self.send(name, headers=task_headers(task_id, name, framework, ttl_ms), **options)
        return task_id

    async def send_indexed_celery(self, task_id, retries=0, headers=None, **options):
        headers = task_headers(task_id, "shop.export", "celery", 0) | (headers or {})
        headers |= {RETRY_HEADER: "1"} if retries else {}
        return await self.send_celery(task_id, retries, headers=headers, **options)

    async def succeed(self, value, ttl_ms=60_000):
        await self.finish(outcome="succeeded", results=[{"value": value, "ttl_ms": ttl_ms}])

    async def result(self, task_id, node=2, **more):
        query = urlencode({"id": task_id, **more})
        status, response = await self.setting.get(f"jobs/tasks/result?{query}", node)
        assert status == 200, response
        return response

    async def stream(self, node=1):
        """Open a stream, which the end of the scenario closes."""
        self.streams.append(await self.setting.stream(node))
        return self.streams[-1]

    async def leader(self):
        """Return the number of the node that leads the queue's only partition."""
        [partition] = (await self.setting.services[0].get("jobs")).layout
        services = enumerate(self.setting.services, 1)
        return next(number for number, service in services if partition in service.partitions.led)

    @property
    def waiters(self):
        return sum(service.waiters.count for service in self.setting.services)

    async def receive(self, **options):
        [message] = (await self.post("receive", **options))["messages"]
        return message

    async def finish(self, op="ack", **fields):
        await self.post(op, receipt=(await self.receive())["receipt"], **fields)

    async def beat(self, **fields):
        beat = {"worker": "w", "framework": "celery", "slots": 1} | fields
        return (await self.post("heartbeat", 3, **beat))["interrupt"]

    async def status(self, task_id, node=2, **more):
        query = urlencode({"id": task_id, **more})
        status, response = await self.setting.get(f"jobs/tasks/status?{query}", node)
        assert status == 200, response
        return response

    async def state(self, task_id):
        return (await self.status(task_id))["state"]

    async def cancel(self, task_id, **options):
        return await self.post("tasks/cancel", 2, id=task_id, **options)

    async def history(self, **query):
        items, cursor = [], {}
        while True:
            status, page = await self.setting.get(f"jobs/tasks/history?{urlencode(query | cursor)}")
            assert status == 200, page
            items += page["items"]
            if page["next"] is None:
                return items
            cursor = {"cursor": page["next"]}

    async def ids(self, **query):
        return [item["id"] for item in await self.history(**query)]


def with_jobs(scenario, settings=None, guard=None, **world):
    async def prepared(setting):
        setting.http.headers.update(bearer_of("all"))
        for number in setting.world.queue_groups():
            setting.world.apply(number, [SetClock(round(1_000 * time.time()))])
        jobs = Jobs(setting)
        await jobs.configure(**(settings or {}))
        try:
            await scenario(jobs)
        finally:
            for stream in jobs.streams:
                await stream.ws.close()

    run_with_queue_servers(prepared, guard, **world)


def delivery_of(message):
    return {"id": message["id"], "deliveries": message["deliveries"]}

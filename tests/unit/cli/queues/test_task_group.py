"""`dss task` against queue nodes in this process, and against scripted ones."""

import asyncio
import json
import time
from datetime import UTC, datetime

import pytest

from dss.base.task_formats import celery_notifications
from dss.cli.main import build_parser, main
from dss.server.core.queues.commands import SetClock
from dss.server.services.queues.tasks import situations
from helpers.fakes.http_node import dss as run_on
from helpers.in_process.queue_servers import run_with_queue_servers

STATUS, CANCEL = "GET /v1/queues/jobs/tasks/status.*", "POST /v1/queues/jobs/tasks/cancel"
PUT, GET = "PUT /v1/cache:value.*", "GET /v1/cache:value.*"
TASK = {"id": "0-1", "task": {"framework": "celery", "name": "export", "id": "t"}}
WRITE = {"key": "k", "value": "revoked", "content_type": "text/plain", "ttl_ms": 1_000}
NO_ROUTE = (404, {"code": "unknown_route", "detail": "no such route"})


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(situations, "REPORT_S", 0.05)
    monkeypatch.setattr("dss.cli.queues.activity.REPORT_S", 0.05)
    monkeypatch.setattr("dss.cli.queues.notifications.NOTIFY_S", 0)
    monkeypatch.setattr("dss.cli.queues.task_commands.RETRY_BACKOFF_S", 0)


class Jobs:
    """The queue `jobs`."""

    def __init__(self, setting, capsys):
        self.setting, self.capsys = setting, capsys

    async def dss(self, group, name, *words):
        self.capsys.readouterr()
        line = [group, name, "jobs", *words, "--endpoints", self.setting.urls[0]]
        return await asyncio.to_thread(main, line), *self.capsys.readouterr()

    async def json(self, *words):
        code, out, err = await self.dss(*words, "--json")
        assert code == 0, err
        return json.loads(out)

    async def post(self, path, **body):
        status, response = await self.setting.post(f"jobs/{path}", body)
        assert status < 300, response
        return response

    async def send(self, name="export", *args, **options):
        return (await self.post("messages", body={"task": name, "args": args}, **options))["id"]

    async def finish(self, op="ack", **fields):
        [message] = (await self.post("receive"))["messages"]
        await self.post(op, receipt=message["receipt"], **fields)


@pytest.fixture
def with_jobs(capsys):
    def run(scenario, *options):
        async def prepared(setting):
            for number in setting.world.queue_groups():
                setting.world.apply(number, [SetClock(round(1_000 * time.time()))])
            jobs = Jobs(setting, capsys)
            await jobs.json("queue", "create", *options)
            await scenario(jobs)

        run_with_queue_servers(prepared)

    return run


def replies(*sequence):
    """Return a fake node's handler that responds in this order, and then repeats the last."""
    left = list(sequence)
    return lambda _: left.pop(0) if len(left) > 1 else left[0]


def facts(out):
    return {line[:14].strip(): line[14:] for line in out.splitlines()}


def test_status__describes_a_waiting_a_failed_and_an_invented_task(with_jobs):
    async def scenario(jobs):
        task_id = await jobs.send("export", 42)
        shown = facts((await jobs.dss("task", "status", task_id))[1])
        assert (shown["state"], shown["args"]) == ("waiting (no worker)", "[42]")
        assert "waiting (no worker)" in (await jobs.dss("queue", "peek"))[1]
        await jobs.finish("reject", reason="KeyError: vat", report={"traceback": "state  x"})
        code, out, _ = await jobs.dss("task", "status", task_id)
        assert (code, facts(out)["last failure"]) == (0, "KeyError: vat")
        assert (out.splitlines()[0].split(), out.splitlines()[-1]) == (
            ["state", "failed"],
            "    state  x",
        )
        assert await jobs.json("task", "rerun", task_id) == {"id": task_id}
        assert (await jobs.json("task", "status", task_id))["state"] == "waiting"
        for name in ("status", "watch", "cancel"):
            code, out, err = await jobs.dss("task", name, "invented", "--json")
            assert (code, json.loads(out)) == (1, {"state": "unknown"})
            assert json.loads(err)["code"] == "unknown_task"
        assert "knows no task" in (await jobs.dss("task", "rerun", "invented"))[2]

    with_jobs(scenario)


@pytest.mark.parametrize("group", ["queue", "task"])
def test_cancelled_waiting_task__is_listed_as_finished_and_in_the_history(with_jobs, group):
    async def scenario(jobs):
        task_id = await jobs.send()
        assert (await jobs.json(group, "cancel", task_id))["id"] == task_id
        [recent] = (await jobs.json("queue", "finished"))["recent"]
        assert (recent["task_id"], recent["outcome"]) == (task_id, "cancelled")
        assert task_id in (await jobs.dss("queue", "finished"))[1].splitlines()[1]
        [entry] = (await jobs.json("task", "history", "--state", "cancelled"))["items"]
        assert entry["id"] == task_id
        assert "has ended as cancelled" in (await jobs.dss("queue", "cancel", task_id))[2]
        assert "already cancelled" in (await jobs.dss("task", "cancel", task_id))[1]

    with_jobs(scenario, "--history", "1h")


def test_leased_task__only_task_cancel_keeps_it_from_being_delivered_again(with_jobs):
    async def scenario(jobs):
        task_id = await jobs.send()
        [message] = (await jobs.post("receive"))["messages"]
        code, _, err = await jobs.dss("queue", "cancel", task_id)
        assert (code, f"dss task cancel jobs {task_id}" in err) == (1, True)
        assert "cancelling" not in await jobs.json("task", "status", task_id)
        code, out, err = await jobs.dss("task", "cancel", task_id, "--wait", "0")
        assert (code, out, "may still succeed" in err) == (75, "", True)
        assert (await jobs.dss("task", "watch", task_id, "--wait", "0"))[0] == 75
        await jobs.post("nack", receipt=message["receipt"])
        assert (await jobs.json("task", "status", task_id))["state"] == "cancelled"

    with_jobs(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_history__filters_pages_and_reruns(with_jobs):
    async def scenario(jobs):
        async def ids(*words):
            return [one["id"] for one in (await jobs.json("task", "history", *words))["items"]]

        sent = []
        for number in range(5):
            sent.insert(
                0, await jobs.send(f"name-{number % 2}", f"order {number}", key=str(number))
            )
            await jobs.finish(outcome="failed" if number == 3 else "succeeded")
        tomorrow = datetime.fromtimestamp(time.time() + 86_400, UTC).isoformat()
        assert await ids() == await ids("--since", "1h", "--until", tomorrow) == sent
        assert await ids("--until", "1h") == await ids("--since", tomorrow) == []
        assert await ids("--name", "name-1") == sent[1::2]
        for words in ([sent[1]], ["--state", "failed"], ["--key", "3"], ["--search", "ORDER 3"]):
            assert await ids(*words) == [sent[1]]
        paged, cursor = [], []
        while True:
            _, out, err = await jobs.dss("task", "history", "--max", "2", *cursor)
            paged += [line.split()[0] for line in out.splitlines()[1:]]
            if not (cursor := err.split()[-2:]):
                break
        assert paged == sent
        assert (await jobs.dss("task", "history", "--since", "1h", "--until", "2h"))[0] == 2

        stats = await jobs.json("queue", "stats")
        assert (stats["history"], stats["ready"], stats["history_bytes"] > 0) == (5, 0, True)
        [listed] = (await jobs.json("queue", "list"))["items"]
        assert (listed["history"], listed["history_bytes"]) == (5, stats["history_bytes"])
        assert "history entries 5" in " ".join((await jobs.dss("queue", "show"))[1].split())
        again = (await jobs.json("task", "rerun", sent[0]))["id"]
        assert (await jobs.json("task", "status", again))["task"]["args"] == '["order 4"]'
        assert (await jobs.json("queue", "purge"))["count"] == 1
        assert await ids() == [again, *sent]

    with_jobs(scenario, "--history", "7d")


def test_history_options__set_change_and_remove_only_their_settings(with_jobs):
    async def scenario(jobs):
        async def settings(*words):
            found = await jobs.json("queue", "create", *words)
            return found.get("history_ms"), found.get("history_max_bytes")

        assert await settings("--max-length", "5") == (90_000, 2**20)
        assert await settings("--history", "1.5d", "--history-max-bytes", "") == (129_600_000, None)
        assert await settings("--history", "") == (None, None)
        assert "only dead letters are kept" in (await jobs.dss("task", "history"))[2]

    with_jobs(scenario, "--history", "90", "--history-max-bytes", "1MiB")


@pytest.mark.parametrize(
    "words",
    [
        *(
            ("queue", "create", "q", "--history", bad)
            for bad in ("0", "5m5", "400d", "1 week", "s")
        ),
        *(("task", "history", "q", "--since", bad) for bad in ("", "20260301", "soon", "1e9")),
        ("task", "cancel", "q", ""),
        ("task", "history", "q", "--search", ""),
    ],
)
def test_bad_argument__is_a_usage_error(words, capsys):
    with pytest.raises(SystemExit, match="2"):
        build_parser().parse_args(words)
    assert "argument" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("after", "code", "text"),
    [
        ({"state": "succeeded"}, 1, "has ended as succeeded"),
        ({"state": "failed"}, 1, "has ended as failed"),
        ({"state": "acknowledged"}, 1, "no outcome"),
        ({"state": "running", "uninterruptible": "it is a thread"}, 1, "it is a thread"),
        ({"state": "running", "cancelling": True}, 75, "dss task watch jobs t"),
    ],
)
def test_cancel__fails_unless_the_task_has_ended_as_cancelled(serve, capsys, after, code, text):
    before = TASK | {"state": "running", "notifications": {"writes": [WRITE]}}
    node = serve({STATUS: (200, before), CANCEL: (200, TASK | after)})
    assert run_on(node, "task", "cancel", "jobs", "t", "--wait", "0") == code
    out, err = capsys.readouterr()
    assert (out, text in err) == ("", True)
    assert not any("cache" in line for line, _ in node.requests)


def test_cancel__notifies_the_callers_although_its_first_response_is_lost(serve, capsys):
    before = TASK | {"state": "waiting", "notifications": {"writes": [WRITE]}}
    cancel = replies((502, b"bad gateway"), (200, {"state": "cancelled", "id": "0-1"}))
    node = serve({STATUS: (200, before), CANCEL: cancel, PUT: (201, {})})
    assert run_on(node, "task", "cancel", "jobs", "t") == 0
    assert [body for line, body in node.requests if line.startswith("PUT")] == [b"revoked"]


@pytest.mark.parametrize("succeeds", [False, True])
def test_result_of_a_cancelled_celery_task__never_replaces_a_concurrent_success(serve, succeeds):
    stored = {"value": b'{"status": "RETRY"}', "version": 7}
    pattern = celery_notifications("q", "n", "t", {}, b"", 0, is_ordered=False).writes[0]

    def get(_):
        value = stored["value"]
        node.response_headers["ETag"] = f'"{stored["version"]}"'
        if succeeds:
            stored.update(value=b'{"status": "SUCCESS"}', version=8)
        return 200, value

    def put(body):
        if "If-None-Match" in node.headers or node.headers.get("If-Match") not in (
            None,
            f'"{stored["version"]}"',
        ):
            return 412, {"code": "precondition_failed", "detail": "it has changed"}
        stored["value"] = body
        return 200, {}

    notifications = {"writes": [WRITE | {"keep_pattern": pattern.keep_pattern}]}
    cancelled = TASK | {"state": "cancelled", "notifications": notifications}
    node = serve({STATUS: (200, cancelled), CANCEL: (200, cancelled), GET: get, PUT: put})
    assert run_on(node, "task", "cancel", "jobs", "t") == 0
    assert stored["value"] == (b'{"status": "SUCCESS"}' if succeeds else b"revoked")


def test_watch__prints_each_change_once_through_a_retry_and_a_failover(serve, capsys, monkeypatch):
    monkeypatch.setattr("dss.cli.queues.task_commands.time.sleep", lambda _: None)
    running = (200, TASK | {"state": "running", "progress": {"done": 0.5}})
    retry = {"id": "0-2", "state": "waiting", "waiting": {"reason": "retry", "detail": ""}}
    statuses = replies(
        running,
        running,
        (503, {"code": "unavailable", "detail": "no leader"}),
        (200, TASK | {"state": "retried"}),
        (200, retry),
        (200, {"id": "0-2", "state": "succeeded"}),
    )
    assert run_on(serve({STATUS: statuses}), "task", "watch", "jobs", "t") == 0
    lines = [line[10:] for line in capsys.readouterr().out.splitlines()]
    assert lines == ['running  progress: {"done": 0.5}', "waiting (retry)", "succeeded"]


def test_queue_cancel__fails_if_the_task_has_just_succeeded(serve, capsys):
    peek = (200, {"items": [TASK]})
    node = serve({"GET /v1/queues/jobs/messages.*": peek, CANCEL: (200, {"state": "succeeded"})})
    assert run_on(node, "queue", "cancel", "jobs", "0-1") == 1
    assert "its state is now succeeded" in capsys.readouterr().err


def test_interrupt__waits_for_the_heartbeat_that_reports_the_task(serve, monkeypatch):
    monkeypatch.setattr("dss.cli.queues.activity.REPORT_S", 60)
    attempt = {"id": "0-1", "deliveries": 1, "task_id": "t", "process": "host:1"}
    listings = ((200, {"items": items, "missing_nodes": []}) for items in ([], [attempt]))
    routes = {"GET /v1/queues:running.*": replies(*listings), "POST .*/interrupt": (200, {})}
    assert run_on(serve(routes), "queue", "interrupt", "jobs", "t") == 0

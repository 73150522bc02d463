"""`dss task` against queue nodes in this process, and against scripted ones."""

import asyncio
import io
import json
import sys
import time
from datetime import UTC, datetime

import pytest

from dss.base.task_ids import (
    DIRECT_ORIGIN,
    ID_HEADER,
    KIND_HEADER,
    OUTBOX_ORIGIN,
    TaskKind,
    new_task_id,
)
from dss.cli.main import build_parser, main
from dss.server.core.queues.commands import SetClock
from helpers.fakes.http_node import dss as run_on
from helpers.in_process.queue_servers import run_with_queue_servers

STATUS, CANCEL = "GET /v1/queues/jobs/tasks/status.*", "POST /v1/queues/jobs/tasks/cancel"
TASK = {"id": "0-1", "task": {"framework": "celery", "name": "export", "id": "t"}}


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr("dss.cli.queues.nodes.RETRY_BACKOFF_S", 0)
    monkeypatch.setattr("dss.cli.queues.task_cancel.START_REPORT_S", 0)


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
        """Send a task as the SDK does, and return its task id."""
        headers = {ID_HEADER: new_task_id(), KIND_HEADER: TaskKind("worker", 60_000, name).header}
        await self.post("messages", body={"task": name, "args": args}, headers=headers, **options)
        return headers[ID_HEADER]

    async def state(self, task_id):
        return (await self.json("task", "status", task_id))["state"]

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
        assert shown["id"] == task_id
        assert facts((await jobs.dss("task", "status", shown["message id"]))[1]) == shown
        assert "waiting (no worker)" in (await jobs.dss("queue", "peek"))[1]
        await jobs.finish("reject", reason="KeyError: vat", report={"traceback": "state  x"})
        code, out, _ = await jobs.dss("task", "status", task_id)
        assert (code, facts(out)["last failure"]) == (0, "KeyError: vat")
        assert (out.splitlines()[0].split(), out.splitlines()[-1]) == (
            ["state", "failed"],
            "    state  x",
        )
        rerun = await jobs.json("task", "rerun", task_id)
        assert rerun == {"id": shown["message id"], "task_id": task_id}
        assert (await jobs.json("task", "status", task_id))["state"] == "waiting"
        for name in ("status", "watch", "cancel", "result"):
            code, out, err = await jobs.dss("task", name, "invented", "--json")
            assert (code, json.loads(out)) == (1, {"state": "unknown"})
            assert json.loads(err)["code"] == "unknown_task"
        code, _, err = await jobs.dss("task", "rerun", "invented", "--json")
        assert (code, json.loads(err)["code"]) == (1, "not_stored")

    with_jobs(scenario)


@pytest.mark.parametrize("group", ["queue", "task"])
def test_cancelled_waiting_task__is_listed_as_finished_and_in_the_history(with_jobs, group):
    async def scenario(jobs):
        task_id = await jobs.send()
        assert (await jobs.json(group, "cancel", task_id))["task_id"] == task_id
        [recent] = (await jobs.json("queue", "finished"))["recent"]
        assert (recent["task_id"], recent["outcome"]) == (task_id, "cancelled")
        assert task_id in (await jobs.dss("queue", "finished"))[1].splitlines()[1]
        [entry] = (await jobs.json("task", "history", "--state", "cancelled"))["items"]
        assert entry["task_id"] == task_id
        again = await jobs.dss(group, "cancel", entry["id"])
        assert again == (0, f"task export ({task_id}) is cancelled\n", "")

    with_jobs(scenario, "--history", "1h")


def test_leased_task__only_task_cancel_keeps_it_from_being_delivered_again(with_jobs):
    async def scenario(jobs):
        task_id = await jobs.send()
        code, _, err = await jobs.dss("queue", "interrupt", task_id)
        assert (code, "is not running" in err, await jobs.state(task_id)) == (1, True, "waiting")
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
            page = await jobs.json("task", "history", *words)
            return [one["task_id"] for one in page["items"]]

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
        assert await ids() == [sent[0], *sent]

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
    node = serve({CANCEL: (200, TASK | after)})
    assert run_on(node, "task", "cancel", "jobs", "t", "--wait", "0") == code
    out, err = capsys.readouterr()
    assert (out, text in err) == ("", True)


def requests_to(node):
    return [(line, body) for line, body in node.requests if "/queues/" in line]


@pytest.mark.parametrize(
    ("words", "state"),
    [("task cancel", None), ("queue cancel", "waiting"), ("queue interrupt", "running")],
)
def test_cancel__makes_one_request_and_warns_if_callers_are_not_notified(
    serve, capsys, words, state
):
    status = TASK | {"state": "cancelled", "not_notified": "no cache", "ends_workflow": True}
    node = serve({CANCEL: (200, status)})
    assert run_on(node, *words.split(), "jobs", "t", "--wait", "0") == 0
    assert requests_to(node) == [(CANCEL, {"id": "t", "by": None, "state": state, "wait_ms": 0})]
    out, err = capsys.readouterr()
    assert out == "task export (t) is cancelled\n"
    assert ("is not notified: no cache" in err, "chain or chord" in err) == (True, True)


def test_cancel__is_retried_if_its_response_is_lost(serve):
    cancel = replies((502, b"bad gateway"), (200, {"state": "cancelled", "id": "0-1"}))
    node = serve({CANCEL: cancel})
    assert run_on(node, "task", "cancel", "jobs", "t") == 0
    assert len(requests_to(node)) == 2


def test_interrupt__waits_for_the_report_of_a_recent_start(serve, monkeypatch):
    monkeypatch.setattr("dss.cli.queues.task_cancel.START_REPORT_S", 60)
    refusal = (409, {"code": "not_running", "detail": "the task is waiting"})
    node = serve({CANCEL: replies(refusal, (200, TASK | {"state": "cancelled"}))})
    assert run_on(node, "queue", "interrupt", "jobs", "t") == 0


def test_rerun__makes_one_request_and_warns_if_the_earlier_result_stays(serve, capsys):
    response = {"id": "0-2", "task_id": "t", "not_deleted": "no cache"}
    node = serve({"POST /v1/queues/jobs/tasks/rerun": (200, response)})
    assert (run_on(node, "task", "rerun", "jobs", "0-1"), len(requests_to(node))) == (0, 1)
    out, err = capsys.readouterr()
    assert out == "task t runs again as message 0-2\n"
    assert "earlier result until it starts: no cache" in err


def test_cancel_many__cancels_exactly_the_matches(with_jobs):
    async def scenario(jobs):
        async def waiting_after(*words):
            out = (await jobs.dss("task", "cancel", *words))[1]
            return out.strip(), [name for name in ids if await jobs.state(ids[name]) == "waiting"]

        ids = {
            "a": await jobs.send("mail", 1),
            "b": await jobs.send("mail", 2, delay_ms=60_000),
            "c": await jobs.send("mail.digest", 142, key="k"),
            "d": await jobs.send("export", 42),
            "e": await jobs.send("export", 142),
        }
        for usage in ([], [ids["a"], "--name", "mail"], ["--all", "--key", "k"], ["--substring"]):
            assert (await jobs.dss("task", "cancel", *usage))[0] == 2
        assert await waiting_after("--state", "running") == ("0 tasks cancelled", list("abcde"))
        assert await waiting_after("--name", "mail") == ("2 tasks cancelled", list("cde"))
        assert await waiting_after("--search", "42") == ("1 task cancelled", list("ce"))
        assert await waiting_after("--key", "k") == ("1 task cancelled", ["e"])
        assert await waiting_after("--all") == ("1 task cancelled", [])

    with_jobs(scenario)


@pytest.mark.parametrize(("answer", "code"), [("n", 1), ("y", 75)])
def test_cancel_many__asks_first_and_reports_what_it_has_not_achieved(
    serve, capsys, monkeypatch, answer, code
):
    monkeypatch.setattr("dss.cli.queues.task_cancel.should_ask", lambda _: True)
    monkeypatch.setattr(sys, "stdin", io.StringIO(answer))
    counts = {"cancelled": 5, "cancelling": 1, "finished": 2, "ended_workflows": 0}
    counts |= {"not_notified": 3, "not_notified_reason": "no cache"}
    node = serve({f"{CANCEL}-many": (200, counts)})
    assert run_on(node, "task", "cancel", "jobs", "--name", "mail") == code
    err = capsys.readouterr().err
    assert 'of queue "jobs" that match --name mail? [y/N]' in err
    assert sum(line.startswith("POST") for line, _ in node.requests) == (answer == "y")
    for text in ("1 task did not stop", "2 tasks ended in another", "3 tasks are not notified: no"):
        assert (text in err) == (answer == "y")


def test_result__prints_the_value_or_says_why_there_is_none(with_jobs):
    async def scenario(jobs):
        task_id = await jobs.send()
        assert (await jobs.dss("task", "result", task_id, "--wait", "0"))[:2] == (75, "")
        stored = {"value": {"value": {"total": 2**70}}, "ttl_ms": 60_000}
        waiting = asyncio.create_task(jobs.dss("task", "result", task_id))
        [message] = (await jobs.post("receive"))["messages"]
        await jobs.post("ack", receipts=[message["receipt"]], outcome="succeeded", results=[stored])
        assert await waiting == (0, f'{{"total": {2**70}}}\n', "")
        for op, fields, text in (
            ("ack", {"outcome": "succeeded"}, "has no result: it has stored none"),
            ("reject", {"reason": "KeyError: vat"}, "has ended as failed: KeyError: vat"),
        ):
            task_id = await jobs.send()
            await jobs.finish(op, **fields)
            code, out, err = await jobs.dss("task", "result", task_id)
            assert (code, out, text in err) == (1, "", True)

    with_jobs(scenario)


def test_run_now__takes_either_id_of_a_delayed_task(with_jobs):
    async def scenario(jobs):
        first, second = [await jobs.send(delay_ms=60_000) for _ in range(2)]
        for each in (first, (await jobs.json("task", "status", second))["id"]):
            assert (await jobs.dss("queue", "run-now", each))[0] == 0
        code, _, err = await jobs.dss("queue", "run-now", first)
        assert (code, "is not delayed" in err) == (1, True)
        assert (await jobs.json("queue", "stats"))["ready"] == 2

    with_jobs(scenario)


def test_commands_for_messages__take_task_ids_too(with_jobs):
    async def scenario(jobs):
        dropped, redriven, withdrawn = [await jobs.send() for _ in range(3)]
        for _ in range(2):
            await jobs.finish("reject")
        for name, task_id in (("drop", dropped), ("redrive", redriven), ("withdraw", withdrawn)):
            assert (await jobs.dss("queue", name, task_id))[::2] == (0, "")
        assert [await jobs.state(each) for each in (redriven, withdrawn)] == ["waiting", "deleted"]
        assert (await jobs.json("queue", "stats"))["dead"] == 0

    with_jobs(scenario, "--partitions", "1")


def test_search__matches_words_unless_substring_is_given(with_jobs):
    async def scenario(jobs):
        async def found(*words):
            return [one["task"]["args"] for one in (await jobs.json(*words))["items"]]

        for order in (42, 142):
            await jobs.send("export", order)
        for listing in (("queue", "peek"), ("queue", "peek", "--dead"), ("task", "history")):
            assert await found(*listing, "--search", "42") == ["[42]"]
            assert len(await found(*listing, "--search", "42", "--substring")) == 2
            assert "add: --substring" in (await jobs.dss(*listing, "--search", "4"))[2]
            _, _, err = await jobs.dss(*listing, "--search", "absent", "--substring")
            assert ("that are not JSON" in err, "add: --substring" in err) == (True, False)
            assert (await jobs.dss(*listing, "--substring"))[0] == 2
            for order in (7, 8) if listing == ("queue", "peek") else ():
                await jobs.finish("reject", reason=f"no card {order}")
        assert await found("task", "history", "--search", "CARD 8") == ["[142]"]
        assert len(await found("queue", "peek", "--contains", "o car")) == 2

    with_jobs(scenario)


def test_watch__prints_each_change_once_through_a_retry_and_a_failover(serve, capsys, monkeypatch):
    monkeypatch.setattr("dss.cli.queues.task_commands.time.sleep", lambda _: None)
    running = (200, TASK | {"state": "running", "progress": {"done": 0.5}})
    retry = {"id": "0-2", "state": "waiting", "waiting": {"reason": "retry", "detail": ""}}
    statuses = replies(
        running,
        running,
        (503, {"code": "unavailable", "detail": "no leader"}),
        (200, retry),
        (200, {"id": "0-2", "state": "succeeded"}),
    )
    assert run_on(serve({STATUS: statuses}), "task", "watch", "jobs", "t") == 0
    lines = [line[10:] for line in capsys.readouterr().out.splitlines()]
    assert lines == ['running  progress: {"done": 0.5}', "waiting (retry)", "succeeded"]


def test_queue_cancel__fails_if_the_task_has_just_succeeded(serve, capsys):
    node = serve({CANCEL: (200, TASK | {"state": "succeeded"})})
    assert run_on(node, "queue", "cancel", "jobs", "0-1") == 1
    assert "has ended as succeeded" in capsys.readouterr().err


@pytest.mark.parametrize("options", [(), ("--history", "600")], ids=["plain", "history"])
def test_unknown_id__error_names_only_the_causes_that_can_apply(with_jobs, options):
    async def scenario(jobs):
        for name in ("status", "cancel"):
            for origin in (DIRECT_ORIGIN, OUTBOX_ORIGIN):
                _, _, err = await jobs.dss("task", name, new_task_id(origin))
                assert ("outbox" in err) == (origin == OUTBOX_ORIGIN)
        _, _, err = await jobs.dss("task", "rerun", new_task_id())
        assert "Check the id" in err
        assert ("give the queue a history" in err) == (not options)

    with_jobs(scenario, *options)

"""`dss queue restore` against real nodes."""

import json
import random
import signal
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from dss.base.limits import MIB
from dss.base.slots import point
from dss.cli.backup import queue_restore
from dss.cli.backup.target_queue import TargetQueue
from dss.cli.common.http import CliError
from dss.cli.main import main
from dss.client import sync
from dss.server.backup.archive import read_manifest
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from dss.server.storage.manifest import MANIFEST_NAME, encode_manifest
from helpers.processes.dss_up import request
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow


class Nodes(NodeProcesses):
    def call(self, method, path, body=None):
        def once():
            reply = request(method, f"{self.urls('queue')[-1]}/v1/queues/{path}", body)
            assert reply.status < 300 or reply.status == 503, reply
            return reply if reply.status < 300 else None

        return self.until(once, path, 60).body

    def fill(self, queue, messages, **settings):
        self.call("PATCH", queue, settings)
        for at in range(0, len(messages), 500):
            sent = self.call("POST", f"{queue}/messages", {"messages": messages[at : at + 500]})
            assert all(each["ok"] for each in sent["results"])

    def receive(self, queue, count=1, then=None, **options):
        wanted = {"max": count, "visibility_ms": 600_000}
        taken = self.call("POST", f"{queue}/receive", wanted)["messages"]
        if then and taken:
            receipts = [each["receipt"] for each in taken]
            self.call("POST", f"{queue}/{then}", {"receipts": receipts, **options})
        return taken

    def history(self, queue):
        items, cursor = [], ""
        while cursor is not None:
            page = self.call("GET", f"{queue}/tasks/history?limit=1000{cursor}")
            items += page["items"]
            cursor = page["next"] and f"&cursor={page['next']}"
        return items

    def drain(self, queue):
        taken = []
        while self.call("GET", f"{queue}/stats")["ready"]:
            taken += self.receive(queue, 1_000, "ack")
        return taken


@contextmanager
def started(path, counts, backup=None, **env):
    nodes = Nodes(path, counts, env)
    try:
        for name in nodes.all_names() if backup else ():
            write_seed(Folder(Path(backup)), load_node_config(nodes.env_of(name)))
        nodes.start()
        yield nodes
    finally:
        nodes.stop(signal.SIGKILL)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with started(tmp_path_factory.mktemp("nodes"), (1, 1, 1), PARTITIONS="4") as nodes:
        yield nodes


class Cli:
    def __init__(self, nodes, capsys, path):
        self.nodes, self._capsys, self._path = nodes, capsys, path

    def __call__(self, *words, code=0):
        found = main([*words, "--json", "--endpoints", self.nodes.url("lock-1")])
        out, err = self._capsys.readouterr()
        assert found == code, out + err
        return out + err if code else json.loads(out)

    def back_up(self):
        self.backup = self("backup", "--to", str(self._path))["location"]

    def restore(self, *words, code=0):
        return self("queue", "restore", "--from", self.backup, *words, code=code)


@pytest.fixture
def cli(nodes, capsys, tmp_path):
    return Cli(nodes, capsys, tmp_path)


def bodies(messages):
    return [each["body"] for each in messages]


def without(found, *fields):
    return {key: value for key, value in found.items() if key not in fields}


@pytest.mark.parametrize("kind", ["paused", "ordered", "fair"])
def test_deleted_queue__returns_with_its_settings_messages_and_dead_letters(nodes, cli, kind):
    rng, hour_ms = random.Random(kind), 3_600_000
    messages = [
        {
            "body": number, "key": rng.choice([*"abcdef", None]), "headers": {"n": str(number)},
            "priority": 0 if kind == "ordered" else rng.choice([0, 7]),
            "delay_ms": rng.choice([0] * 9 + [hour_ms]), "ttl_ms": rng.choice([None, 2 * hour_ms]),
        }
        for number in range(100)
    ]  # fmt: skip
    unique = {"body_base64": "AP8=", "unique_id": "u", "delay_ms": hour_ms}
    nodes.fill(kind, [*messages, unique], max_deliveries=7, **{kind: kind != "paused"})
    nodes.receive(kind, 3, "reject", reason="bad", report={"traceback": "stack"})
    nodes.receive(kind, 2, "nack", reason="later", delay_ms=hour_ms)
    receipts = [each["receipt"] for each in nodes.receive(kind, 2)]
    nodes.call("PATCH", kind, {kind: True})
    cli.back_up()
    nodes.call("POST", f"{kind}/release", {"receipts": receipts})

    def contents():
        pages = [nodes.call("GET", f"{kind}/{path}?limit=1000") for path in ("messages", "dead")]
        return without(nodes.call("GET", kind), "version"), [
            {
                k: round(v / hour_ms) if k.endswith("_ms") else v
                for k, v in without(one, "id").items()
            }
            for page in pages
            for one in page.get("messages") or page["items"]
        ]

    before = contents()
    nodes.call("DELETE", kind)
    result = cli.restore(kind)
    assert (result["messages"], result["dead"], result["different_settings"]) == (98, 3, {})
    assert contents() == before
    assert nodes.call("POST", f"{kind}/messages", unique)["duplicate"]


def test_purged_queue__keeps_what_it_has_and_gets_the_rest_once(nodes, cli):
    nodes.fill("purged", [{"body": number} for number in range(4)])
    nodes.receive("purged", 1, "reject")
    nodes.receive("purged")
    cli.back_up()
    nodes.call("POST", "purged/purge")
    nodes.fill("purged", [{"body": "new"}], max_dead_letters=1)
    assert "--append" in cli.restore("purged", code=1)
    assert "--max-dead-letters 2" in cli.restore("purged", "--append", code=1)
    settings = nodes.call("PATCH", "purged", {"max_dead_letters": 2})
    assert cli.restore("purged", "--append")["skipped"] == 2
    assert nodes.call("GET", "purged") == settings
    assert bodies(nodes.drain("purged")) == ["new", 2, 3]
    assert cli.restore("purged")["added"] == 0
    cli.restore("purged", "--again", "--append")
    assert bodies(nodes.drain("purged")) == [2, 3]


def test_dead_letter_queue__can_be_redriven_and_may_be_missing(nodes, cli):
    nodes.fill("failed", [])
    nodes.fill("source", [{"body": 1, "key": "k"}], dead_letter_queue="failed", ordered=True)
    nodes.receive("source", 1, "reject")
    cli.back_up()
    nodes.call("PATCH", "source", {"dead_letter_queue": None})
    nodes.call("DELETE", "failed")
    different = cli.restore("source", "--as", "copy")["different_settings"]
    assert different == {"dead_letter_queue": "failed"}
    cli.restore("failed")
    cli("queue", "redrive", "failed")
    assert [(one["body"], one.get("headers")) for one in nodes.drain("source")] == [(1, None)]


def test_large_messages__get_their_chunks_back_and_a_copy_gets_its_own(nodes, cli):
    key, stub = "celery/message/{}/0", b"\0dss-large " + b"a" * 32 + b" 4\ntask"
    nodes.fill("large", [])
    with sync.connect(nodes.endpoints()) as client:
        client.queue("large").send(bytes(MIB - 200))
        nodes.receive("large", 1, "reject", reason="x" * 1_000)
        client.queue("large").send(stub)
        client.cache.set(key.format("a" * 32), b"data", ttl=600)
        cli.back_up()
        client.cache.delete(key.format("a" * 32))
        nodes.call("DELETE", "large")
        for name in ("large-copy", "large"):
            assert cli.restore("large", "--as", name)["added"] == 2
            [message] = client.queue(name).receive()
            assert (message.data == stub) == (name == "large")
            assert client.cache.get(key.format(message.data.split()[1].decode())) == b"data"


def test_incomplete_backup__is_refused_only_for_a_queue_that_lacks_message_bodies(nodes, cli):
    nodes.fill("small", [{"body": 1}])
    nodes.fill("bodiless", [])
    with sync.connect(nodes.endpoints()) as client:
        client.queue("bodiless").send(b"\0dss-large " + b"b" * 32 + b" 4\ntask")
    cli.back_up()
    folder = Folder(Path(cli.backup))
    manifest = msgspec.structs.replace(read_manifest(folder), cache_error="no primary")
    folder.write(MANIFEST_NAME, encode_manifest(manifest))
    assert cli.restore("small", "--as", "small-copy")["added"] == 1
    copy = ("bodiless", "--as", "bodiless-copy")
    assert "backup_incomplete" in cli.restore(*copy, code=1)
    assert request("GET", f"{nodes.url('queue-1')}/v1/queues/bodiless-copy").status == 404
    assert cli.restore(*copy, "--no-require-complete")["added"] == 1


def test_unknown_name_or_damaged_backup__nothing_is_written(nodes, cli):
    nodes.fill("intact", [{"body": 1}])
    cli.back_up()
    assert "Its queues are: 'intact'" in cli.restore("intakt", code=1)
    max(Path(cli.backup).glob("*.state")).write_bytes(b"")
    assert "is damaged" in cli.restore("intact", "--as", "never", code=1)
    assert request("GET", f"{nodes.url('queue-1')}/v1/queues/never").status == 404


def test_interruption_failover_and_fewer_partitions__each_key_returns_once_in_order(
    nodes, cli, tmp_path, monkeypatch
):
    messages = [{"body": [n, "x" * 900], "key": str(n % 50)} for n in range(4_000)]
    nodes.fill("wide", messages, partitions=4)
    cli.back_up()
    add, sizes = TargetQueue.add, []

    def is_for_first_partition(raw):
        key = msgspec.msgpack.decode(raw)[0]["message"]["key"]
        return point(f"wide\0{key}".encode()) % 3 == 0

    def faulty(self, incarnation, batch, history):
        sizes.append(len(batch))
        if len(sizes) == 2:
            cli.nodes.kill("queue-1")
        if len(sizes) == 4:
            add(self, incarnation, list(filter(is_for_first_partition, batch)), history)
            raise CliError("interrupted")
        return add(self, incarnation, batch, history)

    monkeypatch.setattr(TargetQueue, "add", faulty)
    with started(tmp_path / "new", (1, 3, 0), PARTITIONS="3") as cli.nodes:
        assert "run the command again" in cli.restore("wide", code=1)
        monkeypatch.setattr(queue_restore, "BATCH_BYTES", 300_000)
        assert cli.restore("wide")["different_settings"] == {"partitions": 4}
        found = sorted(cli.nodes.drain("wide"), key=lambda each: each["key"])
    assert bodies(found) == bodies(sorted(messages, key=lambda each: each["key"]))


def test_settings_of_keys__are_restored_unless_the_queue_has_its_own(nodes, capsys, tmp_path):
    cli = Cli(nodes, capsys, tmp_path)
    nodes.fill("tenants", [{"body": 0, "key": key} for key in "abc"], fair=True)
    for key in "ab":
        nodes.call("PATCH", "tenants/key", {"key": key, "paused": True, "rate": {"count": 3}})
    cli.back_up()
    nodes.fill("tenants-2", [], fair=True)
    nodes.call("PATCH", "tenants-2/key", {"key": "b", "max_in_flight": 2})
    cli("queue", "restore", "tenants", "--from", cli.backup, "--as", "tenants-2")
    assert [one["key"] for one in nodes.receive("tenants-2", 9)] == ["b", "c"]
    assert nodes.call("GET", "tenants-2/key?key=a")["rate"]["count"] == 3


def task(number):
    return {"task": "export", "args": [number, "x" * 2_000]}


def fill_history(nodes, queue, **settings):
    """End 1,204 tasks in all ways. Leave one waiting, and one leased but cancelled."""
    messages = [{"body": task(number), "headers": {"n": str(number)}} for number in range(1_206)]
    nodes.fill(queue, messages, history_ms=3_600_000, **settings)
    [cancelled] = nodes.receive(queue)
    nodes.call("POST", f"{queue}/tasks/cancel", {"id": cancelled["id"], "wait_ms": 0})
    report = {"traceback": "stack", "host": "web-1", "pid": 7}
    nodes.receive(queue, 1, "nack", reason="OSError: once", report=report)
    nodes.receive(queue, 600, "ack", outcome="succeeded")
    nodes.receive(queue, 2, "ack", outcome="failed", reason="KeyError: vat", report=report)
    nodes.receive(queue, 600, "ack")
    first, second, last = nodes.call("GET", f"{queue}/messages")["items"][1:]
    nodes.call("POST", f"{queue}/tasks/cancel", {"id": first["id"]})
    nodes.call("POST", f"{queue}/withdraw", {"id": second["id"]})
    assert last["body"] == task(1_205)


def without_ids(entries):
    return [without(one, "id") | {"task": without(one["task"], "id")} for one in entries]


def check_restored_history(nodes, queue, before):
    *entries, cancelled = nodes.history(queue)
    assert without_ids(entries) == without_ids(before)
    assert (cancelled["state"], cancelled["task"]["args"][:3]) == ("cancelled", "[0,")
    assert cancelled["sent_at_ms"] == entries[-1]["sent_at_ms"] <= cancelled["ended_at_ms"]
    assert nodes.call("GET", f"{queue}/stats")["history"] == 1_205
    nodes.call("POST", f"{queue}/tasks/rerun", {"id": entries[-1]["id"]})
    found = [(one["body"], one["headers"]["n"]) for one in nodes.drain(queue)]
    assert found == [(task(1_205), "1205"), (task(1), "1")]


@pytest.mark.smoke
def test_history__returns_with_the_queue_or_the_cluster_and_is_never_delivered(
    nodes, cli, tmp_path
):
    fill_history(nodes, "audited")
    before = nodes.history("audited")
    states = {"succeeded", "failed", "acknowledged", "cancelled", "deleted"}
    assert {one["state"] for one in before} == states
    cli.back_up()
    kept = cli.restore("audited", "--append")
    assert (kept["history"], kept["history_added"], kept["added"]) == (1_205, 0, 0)
    nodes.call("DELETE", "audited")
    result = cli.restore("audited")
    assert (result["messages"], result["added"], result["history_added"]) == (1, 1, 1_205)
    check_restored_history(nodes, "audited", before)
    assert cli.restore("audited")["history_added"] == 0
    result = cli.restore("audited", "--again")
    assert (result["added"], result["history_added"]) == (1, 0)

    with started(tmp_path / "new", (1, 1, 0), cli.backup, PARTITIONS="4") as new:
        assert new.history("audited")[:-1] == before
        check_restored_history(new, "audited", before)
        new.kill("queue-1")
        new.start_node("queue-1")
        new.wait_ready()
        assert new.history("audited")[2:-1] == before


def test_interrupted_restore_of_a_history__adds_each_entry_once(nodes, cli, monkeypatch):
    fill_history(nodes, "resumed")
    cli.back_up()
    add, calls = TargetQueue.add, []

    def faulty(self, *batch):
        calls.append(add(self, *batch))
        if len(calls) == 5:
            raise CliError("interrupted")
        return calls[-1]

    monkeypatch.setattr(TargetQueue, "add", faulty)
    cli.restore("resumed", "--as", "resumed-2", code=1)
    cli.restore("resumed", "--as", "resumed-2")
    check_restored_history(nodes, "resumed-2", nodes.history("resumed"))


def test_target_without_a_history__gets_only_the_waiting_messages(nodes, cli):
    fill_history(nodes, "narrowed")
    nodes.fill("plain", [{"body": "cancelled"}])
    nodes.call("POST", "plain/tasks/cancel", {"id": nodes.receive("plain")[0]["id"], "wait_ms": 0})
    cli.back_up()
    result = cli.restore("plain", "--as", "plain-2")
    assert (result["messages"], result["history"], nodes.drain("plain-2")) == (0, 0, [])

    nodes.fill("bare", [])
    result = cli.restore("narrowed", "--as", "bare")
    assert (result["history_added"], result["different_settings"]["history_ms"]) == (0, 3_600_000)
    assert bodies(nodes.drain("bare")) == [task(1_205)]


def fill_tasks(nodes, queue):
    """Give a queue enough results for payload files, and a task in each other state."""

    def message(task_id, kind="worker 3600000 resize", **options):
        return {"body": task_id, "headers": {"dss-task-id": task_id, "dss-task": kind}, **options}

    nodes.fill(queue, [message(f"done-{n}", dedup_id=str(n)) for n in range(600)])
    for _ in range(2):
        taken = nodes.receive(queue, 300)
        results = [{"value": [one["body"], "x" * 1_000], "ttl_ms": 3_600_000} for one in taken]
        receipts = [one["receipt"] for one in taken]
        ack = {"receipts": receipts, "outcome": "succeeded", "results": results}
        nodes.call("POST", f"{queue}/ack", ack)
    nodes.fill(queue, [message("merged-late", dedup_id="0"), message("lost"), message("marked")])
    lost, _ = nodes.receive(queue, 2)
    start = {"receipt": lost["receipt"], "visibility_ms": 600_000, "started": True}
    nodes.call("POST", f"{queue}/extend", start | {"at_most_once": True})
    nodes.call("POST", f"{queue}/tasks/cancel", {"id": "marked", "wait_ms": 0})
    nodes.fill(queue, [message("django", "django 3600000 report")])
    nodes.call("POST", f"{queue}/tasks/cancel", {"id": "django"})
    nodes.fill(queue, [message("waiting", unique_id="u"), message("merged", unique_id="u")])


def check_restored_tasks(nodes, queue):
    def result(task_id):
        return nodes.call("GET", f"{queue}/tasks/result?id={task_id}")

    for number in (0, 299, 599):
        assert result(f"done-{number}")["result"][0] == f"done-{number}"
    assert result("merged-late")["result"][0] == "done-0"
    assert (result("merged")["state"], result("merged")["id"]) == (
        "waiting",
        result("waiting")["id"],
    )
    assert result("marked")["state"] == "cancelled"
    assert result("lost")["state"] == "failed"
    assert "WorkerLostError" in json.dumps(result("lost")["error"])
    assert (result("django")["state"], result("django")["message"]["body"]) == (
        "cancelled",
        "django",
    )
    assert bodies(nodes.drain(queue)) == ["waiting"]


@pytest.mark.smoke
def test_task_ids_and_results__return_with_the_queue_or_the_cluster(nodes, cli, tmp_path):
    fill_tasks(nodes, "tasks")
    cli.back_up()
    assert cli.restore("tasks", "--append")["records_added"] == 0
    nodes.call("DELETE", "tasks")
    result = cli.restore("tasks")
    assert (result["records"], result["records_added"]) == (603, 603)
    check_restored_tasks(nodes, "tasks")
    assert cli.restore("tasks")["records_added"] == 0

    with started(tmp_path / "new", (1, 1, 0), cli.backup, PARTITIONS="4") as new:
        check_restored_tasks(new, "tasks")


def send_task(nodes, queue, task_id):
    headers = {"dss-task-id": task_id, "dss-task": "worker 0 resize"}
    return nodes.call("POST", f"{queue}/messages", {"body": task_id, "headers": headers})["id"]


@pytest.mark.parametrize("partitions", [1, 4])
def test_tasks_cancelled_since_the_backup__are_skipped_but_other_ended_ones_return(
    nodes, cli, partitions
):
    queue = f"cancelled-{partitions}"
    nodes.fill(queue, [], partitions=partitions)
    send_task(nodes, queue, "retried")
    [retried] = nodes.receive(queue)
    send_task(nodes, queue, "done")
    [done] = nodes.receive(queue)
    for task_id in ("purged", "cancelled"):
        send_task(nodes, queue, task_id)
    plain = nodes.call("POST", f"{queue}/messages", {"body": "plain"})["id"]
    cli.back_up()
    for task_id in ("cancelled", plain):
        nodes.call("POST", f"{queue}/tasks/cancel", {"id": task_id})
    nodes.call("POST", f"{queue}/purge", {})
    nodes.call("POST", f"{queue}/ack", {"receipt": done["receipt"], "outcome": "succeeded"})
    send_task(nodes, queue, "retried")
    nodes.call("POST", f"{queue}/ack", {"receipt": retried["receipt"], "outcome": "retried"})
    nodes.receive(queue)
    nodes.call("POST", f"{queue}/tasks/cancel", {"id": "retried", "wait_ms": 0})

    def restore(*words):
        result = cli.restore(queue, "--append", *words)
        return result["added"], result["skipped"], result.get("cancelled")

    assert restore() == (2, 3, 3)
    assert sorted(bodies(nodes.drain(queue))) == ["done", "purged"]
    assert restore() == (0, 5, 0)
    assert restore("--again") == (2, 3, 3)
    assert restore("--as", f"{queue}-copy") == (5, 0, 0)


def test_task_sent_again_after_its_cancellation__is_restored_behind_its_history(
    nodes, cli, monkeypatch
):
    nodes.fill("reused", [], history_ms=3_600_000)
    send_task(nodes, "reused", "order-42")
    nodes.call("POST", "reused/tasks/cancel", {"id": "order-42"})
    send_task(nodes, "reused", "order-42")
    cli.back_up()
    nodes.call("DELETE", "reused")
    monkeypatch.setattr(queue_restore, "BATCH_BYTES", 1)
    assert cli.restore("reused")["history_added"] == 1
    assert bodies(nodes.drain("reused")) == ["order-42"]

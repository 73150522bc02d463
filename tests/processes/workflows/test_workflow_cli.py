"""`dss task` follows, signals and cancels real runs."""

import json
from uuid import uuid4

import pytest

from dss.cli.main import main
from dss.client import sync
from dss.testing import run_until_empty
from helpers.processes.dss_up import request
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def worker(cluster):
    with sync.connect(cluster.endpoints()) as client:
        yield sync.Worker(client, queue=f"commands-{uuid4().hex}")


@pytest.fixture
def dss_task(cluster, worker, capsys):
    def run(name, *words):
        capsys.readouterr()
        code = main(["task", name, worker.queue, *words, "--endpoints", cluster.endpoints()])
        return code, "".join(capsys.readouterr())

    return run


def test_previews__say_what_becomes_of_parents_and_children(cluster, worker):
    pages, plain = f"{worker.queue}-pages", f"{worker.queue}-plain"
    page = worker.task("page", queue=pages)(print)
    worker.task("plain", queue=plain)(print).with_options(delay=3_600).send()
    worker.workflow("flow")(
        lambda run: run.child("a", page.with_options(delay=3_600).prepare())
    ).send()
    run_until_empty(worker, delayed=False)
    wait_until("the child is sent", lambda: worker.client.queue(pages).stats()["delayed"])
    for operation in ("purge", "delete", "cancel"):
        for queue in (worker.queue, pages, plain):
            url = f"{cluster.url('queue-1')}/v1/queues/{queue}/preview?operation={operation}"
            notes = " ".join(request("GET", url).body["notes"])
            assert ("counts as failed in its parent" in notes) == (queue != plain)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (["peek", "--dead"], "peek {} --source {}"),
        (["redrive"], "redrive {} --source {}"),
        (["purge", "--dead", "--yes"], "drop {} --source {}"),
        (["drop", "--contains", "smtp", "--yes"], "drop {} --source {} --contains smtp"),
        (["drop", "--contains", "other", "--yes"], None),
    ],
)
def test_dead_letters_in_another_queue__are_pointed_to(cluster, worker, capsys, words, advice):
    holder, queue = f"{worker.queue}-dead", worker.client.queue(worker.queue)
    worker.client.queue(holder).create()
    queue.create(dead_letter_queue=holder)
    queue.send(1)
    queue.reject(*queue.receive(wait=30), reason="smtp is down")
    verb, *options = words
    assert main(["queue", verb, queue.name, *options, "--endpoints", cluster.endpoints()]) == 0
    errors = capsys.readouterr().err
    assert advice.format(holder, queue.name) in errors if advice else holder not in errors


def test_run__is_shown_with_its_child_and_counts_a_signal_once(worker, dss_task):
    plain = worker.task("plain")(print)

    @worker.workflow("review")
    def review(run):
        return [run.signal("vote", step=f"vote {number}") for number in range(2)]

    @worker.workflow("ingest", result_ttl=60)
    def ingest(run):
        return run.child("review", review.prepare())

    run_id, task_id = ingest.send(), plain.send()
    run_until_empty(worker)
    [gather] = json.loads(dss_task("status", run_id, "--json")[1])["steps"]
    child_id = gather["children"]["sample"][0]["id"]
    assert f"unfinished  {worker.queue} {child_id}" in dss_task("status", run_id)[1]
    assert f"parent        {worker.queue} {run_id}" in dss_task("status", child_id)[1]

    vote = ("signal", child_id, "vote", '{"by": "ann"}', "--dedup-id", "ann")
    assert dss_task(*vote) == (0, f'sent the signal "vote" to run {child_id}\n')
    assert "nothing was added" in dss_task(*vote)[1]
    assert dss_task("signal", child_id, "vote")[0] == 0
    run_until_empty(worker)
    assert ingest.result(run_id) == [{"by": "ann"}, None]
    code, out = dss_task("watch", run_id)
    assert (code, 'gather "review": succeeded' in out) == (0, True)

    for wrong_id, error in ((run_id, "run_ended"), (task_id, "not_a_run"), ("x", "unknown_run")):
        code, out = dss_task("signal", wrong_id, "vote", "--json")
        assert (code, json.loads(out)["code"]) == (1, error)


def test_redrive__explains_why_it_has_left_a_child(cluster, worker, capsys):
    child = worker.task("divide", retries=0)(lambda: 1 / 0)

    @worker.workflow("pay")
    def pay(run):
        run.gather("all", [child.prepare()], return_exceptions=True)

    pay.send()
    run_until_empty(worker, check=False)
    assert main(["queue", "redrive", worker.queue, "--endpoints", cluster.endpoints()]) == 0
    assert "children of workflows were not requeued" in capsys.readouterr().err


def test_cancelled_run__is_reported_as_cleaning_up(worker, dss_task):
    @worker.workflow("rent")
    def rent(run):
        run.signal("returned")

    run_id = rent.send()
    run_until_empty(worker)
    code, out = dss_task("cancel", run_id, "--wait", "0")
    assert (code, "still cleans up" in out) == (75, True)
    assert "cancelled, cleaning up" in dss_task("status", run_id)[1]

"""The operator's loops neither spin nor end, whatever the API server responds."""

import asyncio
import json
from itertools import pairwise

import pytest

from dss.base.backoff import Backoff
from dss_operator.clients.kube import LIST_PAGES_MAX, NODES, ApiError, Kube, Response
from dss_operator.cluster import RECONCILE_INTERVAL_MIN_S
from dss_operator.runtime import Runtime
from dss_operator.settings import Settings
from helpers.in_process.operator.changes import scenario
from helpers.in_process.operator.reconciler import NS, Lab
from helpers.waiting import until

GARBAGE = [b"<html>Sign in</html>", b"", b"[]", b'{"status": "ok"}', b"[" * 100_000]
GARBAGE_IDS = ["html", "empty", "array", "other-json", "nested"]


async def formed():
    lab = Lab()
    await lab.formed()
    lab.leadership._held_until = float("inf")
    return lab


def respond(lab, status, body):
    async def send(*args):
        lab.api.calls.append(args[1])
        return Response(status, {"Retry-After": "²"}, body)

    lab.api.send = send


async def reconcile_times(lab, seconds):
    """Run the real loop on the lab's clock, and return the start time of each reconcile."""
    cluster, times, end = lab.cluster, [], lab.clock.now + seconds
    reconcile = cluster.reconcile

    async def timed():
        times.append(lab.clock.now)
        return await reconcile()

    async def wait(timeout_s):
        lab.clock.now += max(timeout_s, 0.01)
        return False

    cluster.reconcile, cluster._wait_for_wake = timed, wait
    while lab.clock.now < end:
        assert await cluster._run_once(), "the task ended"
    cluster.reconcile = reconcile
    return times


def gaps(times):
    return [round(later - earlier, 6) for earlier, later in pairwise(times)]


def hold_with_finalizer(lab):
    lab.resource["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"


def hand_to_another_operator(lab):
    lab.status["operator"] = "elsewhere/dss-operator"


@pytest.mark.parametrize("leave", [hold_with_finalizer, hand_to_another_operator])
@scenario
async def test_cluster_leaves_with_a_status_write_pending__only_resyncs_and_has_no_metrics(leave):
    lab = await formed()
    lab.api.run_sets(ready=lambda pod: pod != "demo-lock-2")
    await lab.reconcile()
    lab.api.run_sets()
    await lab.reconcile(1)  # the rate limit postpones this status write
    leave(lab)
    assert 1 <= len(await reconcile_times(lab, 25)) <= 3
    samples = (sample for metric in lab.metrics.registry.collect() for sample in metric.samples)
    assert [sample.name for sample in samples if "cluster" in sample.labels] == []


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("status", [403, 404, 409, 422, 500])
@scenario
async def test_status_writes_always_fail__samples_do_not_shorten_the_backoff(status):
    lab = await formed()
    lab.api.run_sets(ready=lambda pod: pod != "demo-lock-2")
    lab.api.fault_by = lambda call: status if call.sub == "status" else None
    waits = gaps(await reconcile_times(lab, 150))
    assert min(waits) >= RECONCILE_INTERVAL_MIN_S
    assert waits[-1] > 20


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("status", "body"),
    [
        (404, b"404 page not found"),
        (302, b""),
        (200, GARBAGE[0]),
        (200, b'{"kind": 1, "metadata": 2, "items": 3}'),
        (429, b'{"details": 1, "retry_after_s": "soon"}'),
    ],
)
@scenario
async def test_every_response_is_wrong__backs_off_then_recovers(status, body):
    lab = await formed()
    respond(lab, status, body)
    assert gaps(await reconcile_times(lab, 150))[-1] > 20
    del lab.api.send
    lab.api.remove("services", "demo-lock")
    await reconcile_times(lab, 45)
    assert lab.api.has("services", "demo-lock")


@scenario
async def test_failing_for_days__the_backoff_stays_at_its_cap():
    lab = await formed()
    lab.api.fault_by = lambda call: 403
    lab.cluster.failures = 100_000
    assert await lab.reconcile()
    assert 20 < lab.cluster.next_reconcile - lab.clock.now < 40


@scenario
async def test_deleted_together_with_its_crd__the_task_ends():
    lab = Lab()
    runtime = Runtime(Settings(pod_id="me", metrics_port=0), lab.api, lab.nodes)
    lab.api.fault_by = lambda call: 404 if call.plural == "dssclusters" else None
    runtime.start()
    runtime.changed(NS, "demo", 1, deleted=True)
    await until(lambda: not runtime._clusters)
    await runtime.close()


@pytest.mark.parametrize("body", GARBAGE, ids=GARBAGE_IDS)
@scenario
async def test_success_status_with_a_foreign_body__is_not_an_empty_list(body):
    lab = Lab()
    respond(lab, 200, body)
    with pytest.raises(ApiError, match="not from Kubernetes"):
        await lab.kube.list(NODES, "")


@scenario
async def test_list_that_never_ends__fails():
    lab = Lab()
    respond(lab, 200, json.dumps({"items": [], "metadata": {"continue": "more"}}).encode())
    with pytest.raises(ApiError, match="pages"):
        await lab.kube.list(NODES, "")
    assert len(lab.api.calls) == LIST_PAGES_MAX


@scenario
async def test_transport_ignores_its_timeout__the_call_fails(monkeypatch):
    monkeypatch.setattr("dss_operator.clients.kube.REQUEST_TIMEOUT_S", 0.01)
    lab = Lab()
    lab.api.send = lambda *args: asyncio.Event().wait()
    with pytest.raises(ApiError, match="TimeoutError"):
        await Kube(lab.api, sleep=lab.clock.sleep).list(NODES, "")


@scenario
async def test_malformed_list_of_backups__the_backup_task_continues(monkeypatch):
    monkeypatch.setattr("dss.base.tasks.RESTART_BACKOFF", Backoff(0.01, 0.01))
    lab = Lab()
    malformed = {"code": 200, "items": [{}]}
    lab.api.fault_by = lambda call: malformed if call.plural == "dssbackups" else None
    runtime = Runtime(Settings(pod_id="me", metrics_port=0), lab.api, lab.nodes)
    runtime.start()
    await until(lambda: sum(call.plural == "dssbackups" for call in lab.api.calls) >= 3, 10)
    await runtime.close()

"""Many clusters in one process: shared LISTs, API call counts, scheduling and task lifetime."""

import asyncio
import time
from collections import Counter
from typing import Any

import pytest

from dss_operator.clients.events import DEDUP_WINDOW_S, Event, EventRecorder
from dss_operator.clients.kube import Kube
from dss_operator.cluster import RECONCILE_INTERVAL_MIN_S
from dss_operator.observe.observe import BATCH_CLUSTERS_MAX, Observer, parse_resource
from dss_operator.runtime import Runtime
from dss_operator.settings import Settings
from helpers.fakes.kube_api import FakeApi
from helpers.in_process.operator.reconciler import Clock, FakeNodes, Lab
from helpers.waiting import run, until

LISTED_KINDS = 10
"""The kinds that a reconcile lists: seven managed ones, pods, and ServiceMonitors until a 404."""


def _add(api: FakeApi, name: str, namespace: str = "ns") -> None:
    meta = {"name": name, "namespace": namespace}
    spec = {"monitoring": {"grafana": {"enabled": False}}, "tls": {"enabled": False}}
    resource = {"apiVersion": "dss.io/v1alpha1", "metadata": meta, "spec": spec}
    api.add("dssclusters", resource)


def _lists(api: FakeApi) -> int:
    return sum(call.verb == "list" for call in api.calls)


def test_concurrent_reconciles__share_lists_and_get_only_their_own_objects() -> None:
    async def scenario() -> None:
        api = FakeApi()
        observer = Observer(Kube(api), Clock())
        names = [f"c{number}" for number in range(20)]
        for name in names:
            labels = {"dss.io/cluster": name}
            meta = {"name": f"{name}-x", "namespace": "ns", "labels": labels}
            api.add("services", {"metadata": meta, "spec": {}})
        found = await asyncio.gather(*(observer.observe("ns", name) for name in names))
        for name, observed in zip(names, found, strict=True):
            assert list(observed.owned) == [("Service", f"{name}-x")]
        # The first LIST is in flight when the other requests arrive, so those share the next batch.
        assert _lists(api) <= 2 * LISTED_KINDS

    run(scenario())


def test_read_requested_during_a_read__sees_all_earlier_changes() -> None:
    async def scenario() -> None:
        api = FakeApi()
        observer = Observer(Kube(api), Clock())
        first = asyncio.create_task(observer.observe("ns", "a"))
        await until(lambda: api.calls)
        meta = {"name": "new", "namespace": "ns", "labels": {"dss.io/cluster": "a"}}
        for plural in ("serviceaccounts", "configmaps", "services", "ingresses"):
            api.add(plural, {"metadata": dict(meta), "spec": {}})
        second = await observer.observe("ns", "a")
        await first
        assert len(second.owned) == 4

    run(scenario())


def test_more_clusters_than_one_batch_holds__all_are_served() -> None:
    async def scenario() -> None:
        api = FakeApi()
        observer = Observer(Kube(api), Clock())
        names = [f"c{number}" for number in range(2 * BATCH_CLUSTERS_MAX + 1)]
        await asyncio.gather(*(observer.observe("ns", name) for name in names))
        selectors = {call.query["labelSelector"] for call in api.calls if call.verb == "list"}
        assert max(selector.count(",") for selector in selectors) < BATCH_CLUSTERS_MAX

    run(scenario())


def test_list_fails__every_caller_gets_the_error_and_the_next_read_works() -> None:
    async def scenario() -> None:
        api = FakeApi()
        observer = Observer(Kube(api, sleep=Clock().sleep), Clock())
        api.fault_by = lambda call: 403 if call.plural == "pods" else None
        pending = [observer.observe("ns", name) for name in ("a", "b")]
        found = await asyncio.gather(*pending, return_exceptions=True)
        assert [type(each).__name__ for each in found] == ["ApiError", "ApiError"]
        api.fault_by = lambda call: None
        assert (await observer.observe("ns", "a")).owned == {}

    run(scenario())


def test_reconcile_of_an_unchanged_cluster__seventeen_reads_and_no_write() -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        await lab.reconcile(30)
        verbs = Counter(call.verb for call in lab.api.calls)
        assert verbs == {"list": LISTED_KINDS - 1, "get": 1 + 5}

    run(scenario())


def test_new_cluster__calls_until_it_serves_are_bounded() -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.settle()
        assert len(lab.api.calls) <= 150

    run(scenario())


class _Played(FakeNodes):
    async def close(self) -> None: ...


@pytest.mark.slow
@pytest.mark.smoke
def test_twenty_clusters_at_once__all_made_and_all_tasks_end_with_their_resources(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss_operator.cluster.DEBOUNCE_S", 0.01)

    async def scenario() -> None:
        api = FakeApi()
        settings = Settings(pod_id="me", metrics_port=0, health_port=0, resync_s=5)
        runtime = Runtime(settings, api, _Played())
        runtime.start()
        names = [f"c{number}" for number in range(20)]
        for name in names:
            _add(api, name)
            runtime.wake("ns", name)
        await until(lambda: len(api.names("statefulsets")) == 5 * len(names))
        for name in names:
            api.remove("dssclusters", name)
            runtime.wake("ns", name)
        await until(lambda: not runtime._clusters)
        api.collect_late()  # a reconcile may have been in progress
        assert api.names("statefulsets") == []
        await runtime.close()

    run(scenario())


def test_statefulset_changes_constantly__reconciles_are_rate_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss_operator.cluster.RECONCILE_INTERVAL_MIN_S", 0.5)
    monkeypatch.setattr("dss_operator.cluster.DEBOUNCE_S", 0.01)

    async def scenario() -> None:
        api = FakeApi()
        runtime = Runtime(Settings(pod_id="me", metrics_port=0), api, _Played())
        runtime.start()
        _add(api, "demo")
        runtime.wake("ns", "demo")
        await until(lambda: len(api.names("statefulsets")) == 5)
        reconciles = sum(repr(call) == "get dssclusters/demo" for call in api.calls)
        began = time.monotonic()
        for _ in range(75):
            runtime.wake("ns", "demo", known_only=True)
            await asyncio.sleep(0.02)
        more = sum(repr(call) == "get dssclusters/demo" for call in api.calls) - reconciles
        assert 1 <= more <= 2 + (time.monotonic() - began) / 0.5
        await runtime.close()

    run(scenario())


def test_same_fingerprint__does_not_wake_a_running_task_but_restarts_a_finished_one() -> None:
    async def scenario() -> None:
        api = FakeApi()
        runtime = Runtime(Settings(pod_id="me", metrics_port=0), api, _Played())
        runtime.changed("ns", "demo", 1)
        cluster = runtime._clusters["ns", "demo"]
        cluster._wake.clear()
        runtime.changed("ns", "demo", 1)
        assert not cluster._wake.is_set()
        runtime.changed("ns", "demo", 2)
        assert cluster._wake.is_set()
        runtime.start()  # there is no such resource: its task ends
        await until(lambda: not runtime._clusters)
        _add(api, "demo")
        runtime.changed("ns", "demo", 2)
        await until(lambda: len(api.names("statefulsets")) == 5)
        await runtime.close()

    run(scenario())


def test_event_of_an_unknown_clusters_object__starts_no_task() -> None:
    async def scenario() -> None:
        runtime = Runtime(Settings(pod_id="me", metrics_port=0), FakeApi(), _Played())
        runtime.wake("ns", "ghost", known_only=True)
        assert runtime._clusters == {}
        await runtime.close()

    run(scenario())


def test_resource_recreated_while_its_task_ends__the_task_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "dss_operator.cluster.RECONCILE_INTERVAL_MIN_S", 0
    )  # the lab's clock stands still

    async def scenario() -> None:
        lab = Lab()
        lab.cluster._deps.leadership._held_until = float("inf")
        lab.api.remove("dssclusters", "demo")
        sent = lab.api.send

        async def send(*args: Any) -> Any:
            observed = await sent(*args)
            if observed.status == 404 and "dssclusters/demo" in args[1] and not lab.api.has(
                "dssclusters", "demo"
            ):  # fmt: skip
                lab.make()
                lab.cluster.wake()
            return observed

        lab.api.send = send  # type: ignore[method-assign]
        task = asyncio.create_task(lab.cluster.run())
        await until(lambda: len(lab.api.names("statefulsets")) == 5)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    run(scenario())


def test_resyncs__aligned_within_a_namespace_and_staggered_across_namespaces() -> None:
    async def scenario() -> None:
        at = {}
        for namespace in ("a", "b", "c", "d"):
            lab = Lab()
            lab.cluster.namespace = namespace
            moments = []
            for second in range(0, 25, 5):
                lab.clock.now = 3_000.0 + second
                moment = lab.cluster._next_scheduled_at()
                assert 0 < moment - lab.clock.now <= 31
                # otherwise the minimum interval would delay it
                if moment - lab.clock.now > RECONCILE_INTERVAL_MIN_S:
                    moments.append(moment)
            assert len({round(moment % 30, 3) for moment in moments}) == 1
            at[namespace] = round(moments[0] % 30, 3)
        assert len(set(at.values())) == 4

    run(scenario())


def test_duplicate_event__emitted_once_per_dedup_window() -> None:
    async def scenario() -> None:
        api, clock = FakeApi(), Clock()
        _add(api, "demo")
        resource = parse_resource(api.get("dssclusters", "demo"))
        recorder = EventRecorder(Kube(api), "me", clock)
        event, other = Event("Normal", "A", "x"), Event("Normal", "A", "y")
        for _ in range(5):
            await recorder.emit(resource, [event, other])
        assert len(api.events) == 2
        clock.now += DEDUP_WINDOW_S + 1
        await recorder.emit(resource, [event])
        assert len(api.events) == 3

    run(scenario())


def test_event_refused_by_the_api_server__logged_and_survived(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario() -> None:
        api = FakeApi()
        _add(api, "demo")
        resource = parse_resource(api.get("dssclusters", "demo"))
        api.fault_by = lambda call: 403
        await EventRecorder(Kube(api), "me", Clock()).emit(
            resource, [Event("Normal", "A", "x" * 5_000)]
        )
        assert "not recorded" in caplog.text
        api.fault_by = lambda call: None
        await EventRecorder(Kube(api), "me", Clock()).emit(
            resource, [Event("Normal", "A", "x" * 5_000)]
        )
        assert len(api.events[0]["message"]) == 1_000

    run(scenario())


def test_cancelled_just_after_a_wake__the_task_of_the_cluster_ends() -> None:
    """A lost cancellation would keep the operator's shutdown waiting for this task."""

    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        assert await lab.leadership.try_acquire_or_renew()
        task = asyncio.create_task(lab.cluster.run())
        await asyncio.sleep(1)  # the task now waits for its next reconcile
        lab.cluster.wake()
        await asyncio.sleep(0)
        task.cancel()
        await until(task.done, 5)
        assert task.cancelled()

    run(scenario())


def test_kind_forbidden_in_one_namespace__is_still_listed_in_the_others() -> None:
    async def scenario() -> None:
        lab = Lab()
        lab.api.fault_by = lambda call: (
            {"code": 403 if call.query["namespace"] == "closed" else 200, "items": []}
            if call.plural == "servicemonitors"
            else None
        )
        observer = lab.deps().observer
        assert (await observer.observe("closed", "demo")).missing_kinds == {"ServiceMonitor"}
        assert (await observer.observe("open", "demo")).missing_kinds == set()

    run(scenario())

"""Partial `resources` keep the other defaults, and unsafe limits cause a warning."""

import pytest

from dss.deploy.kube.redis import get_maxmemory
from helpers.in_process.operator.changes import scenario, serving

pytestmark = pytest.mark.slow


def pod(lab, member):
    return lab.api.get("pods", f"demo-{member}")["spec"]


def limits(**amounts):
    return {"resources": {"limits": amounts}}


@scenario
async def test_one_request_and_one_limit__are_merged_into_the_defaults():
    lab = await serving(queue={"resources": {"requests": {"memory": "1Gi"}, "limits": {"cpu": 2}}})
    assert pod(lab, "queue-1")["containers"][0]["resources"] == {
        "requests": {"cpu": "50m", "memory": "1Gi"},
        "limits": {"cpu": "2", "memory": "1Gi"},
    }
    assert lab.event_messages("UnsafeResources") == []


@scenario
async def test_earlier_release_dropped_defaults__nothing_restarts_until_the_spec_changes(
    monkeypatch,
):
    omitted = {("queue", "limits", "memory"), ("queue", "requests", "cpu")}
    monkeypatch.setattr("dss_operator.cluster.omitted_defaults", lambda *_: omitted)
    lab = await serving(queue={"resources": {"requests": {"memory": "1Gi"}, "limits": {"cpu": 2}}})
    monkeypatch.undo()
    await lab.run_rounds(4)
    assert lab.api.evictions == []
    assert "queue pods lack the default of resources.limits.memory" in lab.message("SpecWarning")
    lab.want(queue=limits(cpu=2, memory="2Gi"))
    await lab.converge()
    assert pod(lab, "queue-1")["containers"][0]["resources"]["limits"]["memory"] == "2Gi"
    assert "SpecWarning" not in str(lab.status)


@scenario
async def test_small_redis_limit__caps_maxmemory_but_never_lowers_it():
    lab = await serving(redis=limits(memory="128Mi"))
    assert get_maxmemory(pod(lab, "redis-1")) == 64
    assert "raise the memory limit to 512Mi" in lab.event_messages("UnsafeResources")[0]
    for limit, warns in (("512Mi", False), ("300Mi", True)):
        lab.want(redis=limits(memory=limit))
        await lab.converge()
        assert get_maxmemory(pod(lab, "redis-1")) == 256
        assert ("SpecWarning" in str(lab.status)) == warns

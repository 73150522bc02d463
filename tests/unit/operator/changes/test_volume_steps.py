"""Each condition under which the operator deletes a volume, on a lost machine or of Redis."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from step_scene import EPOCH, Scene

from dss_operator.changes import healing
from dss_operator.changes.machines import Machine
from dss_operator.changes.redis import RedisStep, current_stage, switch_over
from dss_operator.clients.kube import PODS, PVCS
from dss_operator.clients.node_client import NodeError
from helpers.waiting import run

HEALING = {"afterSeconds": 100}


@pytest.fixture
def machine(monkeypatch):
    lookup = AsyncMock(return_value=Machine("gone", "machine"))
    for name in ("machine_named", "machine_of_volume"):
        monkeypatch.setattr(healing, name, lookup)
    return lookup


def stranded(*members, **spec):
    scene = Scene(**{"healing": HEALING} | spec)
    for member in members:
        scene.silence(member)
        pending = {"type": "PodScheduled", "status": "False", "lastTransitionTime": EPOCH}
        scene.pod(member)["status"]["conditions"] = [pending]
    return scene


def heal(scene, times=(60, 160)):
    healer = healing.Healer(scene.kube)
    for now in times:
        run(healer.heal(scene.context(now)))
    return [(call.args[0], call.args[2]) for call in scene.kube.delete.call_args_list]


@pytest.mark.parametrize("member", ["lock-3", "queue-3", "cache-1"])
def test_machine_is_gone_long_enough__one_volume_and_its_pod_are_deleted(machine, member):
    scene = stranded(member, "cache-2")
    assert heal(scene, (59, 60, 159)) == []
    assert "after 100 s" in scene.findings.degraded[0][1]
    assert heal(scene) == [(PVCS, f"data-c-{member}"), (PODS, f"c-{member}")]
    assert [event.reason for event in scene.findings.events] == ["VolumeGivenUp"]


def set_voters(scene, *voters):
    scene.bodies["queue-1"]["groups"][0]["voters"] = voters


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda s: s.bodies.update({"queue-3": {"links": {}}}), "the node still runs"),
        (lambda s: s.bodies["lock-1"]["links"].update({"queue-3": {"up": 1}}), "the node still"),
        (lambda s: s.make_unready("queue-2"), "queue-2 is not ready"),
        (lambda s: set_voters(s, "queue-1"), "it has the only copy"),
        (lambda s: set_voters(s, "queue-1", "queue-3"), "Raft group 16 has no majority"),
        (lambda s: [s.bodies[f"queue-{n}"].pop("groups") for n in (1, 2)], "no other member"),
    ],
)
def test_data_could_be_lost__the_volume_is_kept(machine, change, reason):
    change(scene := stranded("queue-3"))
    assert heal(scene) == []
    assert f"out of service. The volume is kept: {reason}" in scene.findings.degraded[-1][1]


@pytest.mark.parametrize(
    ("primary", "policy", "is_deleted"),
    [
        ("redis-2", {}, True),
        ("redis-1", {}, False),
        ("", {}, False),
        ("", {"redisVolume": "Replace"}, True),
    ],
)
def test_redis_volume__is_deleted_only_if_spare_or_expendable(machine, primary, policy, is_deleted):
    scene = stranded("redis-1", healing=HEALING | policy)
    scene.stage = "paired" if primary else "single"
    scene.report_pair("alone", primary)
    assert bool(heal(scene)) == is_deleted


@pytest.mark.parametrize(
    ("state", "finalizers", "words"),
    [
        ("gone", [], "is deleted"),
        ("down", [], "does not respond"),
        ("up", [], ""),
        ("down", ["x"], ""),
    ],
)
def test_pods_cannot_terminate__a_lost_machine_is_only_reported(machine, state, finalizers, words):
    scene, machine.return_value = Scene(), Machine(state, "machine")
    for member in ("lock-1", "cache-1"):
        scene.pod(member)["metadata"] |= {"deletionTimestamp": EPOCH, "finalizers": finalizers}
    assert heal(scene, [60]) == []
    reports = [f"waits for machine, which {words}" in text for _, text in scene.findings.degraded]
    assert reports == ([True, True] if words else [])
    assert bool(scene.findings.lost_machines) == (words == "does not respond")


def next_stage(scene, stage, created=0, has_certificate=True):
    scene.stage = stage
    step = RedisStep(
        scene.context(), scene.kube, scene.nodes, created, has_loaded_certificate=has_certificate
    )
    return run(step.next_stage())


@pytest.mark.parametrize(
    ("stage", "state", "primary", "second_runs", "expected"),
    [
        ("paired", "replicated", "redis-2", True, "paired"),
        ("paired", "alone", "redis-2", True, "paired"),
        ("paired", "no_primary", "", True, "paired"),
        ("paired", "alone", "redis-1", False, "shrinking"),
        ("shrinking", "alone", "redis-1", True, "shrinking"),
        ("shrinking", "replicated", "redis-1", False, "shrinking"),
        ("shrinking", "no_primary", "redis-1", False, "shrinking"),
        ("shrinking", "no_primary", "redis-2", False, "pairing"),
        ("shrinking", "alone", "redis-1", False, "reverting"),
    ],
)
def test_pair_shrinks__the_second_volume_stays_until_the_first_server_runs_alone(
    stage, state, primary, second_runs, expected
):
    scene = Scene(redis={"replicas": 1})
    scene.report_pair(state, primary)
    if not second_runs:
        del scene.observed.pods["c-redis-2"]
    assert next_stage(scene, stage) == expected
    assert scene.kube.delete.called == (expected == "reverting")
    assert bool(scene.changes) == ((state, primary) == ("replicated", "redis-2"))
    assert scene.findings.in_progress[0][1].startswith("to one Redis: ")
    assert scene.findings.events_if_applied == []


@pytest.mark.parametrize(
    ("replicas", "stage", "pair_urls", "state", "expected"),
    [
        (2, "single", 0, "single", "preparing"),
        (2, "preparing", 3, "single", "preparing"),
        (2, "preparing", 4, "replicated", "pairing"),
        (2, "pairing", 4, "alone", "pairing"),
        (0, "pairing", 0, "replicated", "paired"),
        (0, "single", 0, "single", "single"),
        (1, "preparing", 0, "single", "reverting"),
        (2, "reverting", 1, "single", "reverting"),
        (2, "reverting", 0, "single", "single"),
    ],
)
def test_stage__waits_for_every_cache_pod_and_the_template(
    replicas, stage, pair_urls, state, expected
):
    scene = Scene(redis={"replicas": replicas} if replicas else {})
    scene.report_pair(state, "redis-1")
    template = scene.observed.owned["StatefulSet", "c-cache"]["spec"]["template"]
    for pod in [*(scene.pod(f"cache-{n}") for n in (1, 2, 3)), template][:pair_urls]:
        pod["spec"]["volumes"] = [{"name": "memory", "secret": {"items": [{"key": "pair-url"}]}}]
    assert next_stage(scene, stage) == expected
    target = (
        {"paired": "a Redis pair", "single": "one Redis"}.get(expected)
        if stage != expected
        else None
    )
    messages = [event.message for event in scene.findings.events_if_applied]
    assert messages == ([f"the backing store is now {target}"] if target else [])


def test_pair__is_prepared_only_if_nothing_stands_in_its_way():
    def scene(**spec):
        return Scene(redis={"replicas": 2}, **spec)

    upgrading, forming, silent = scene(), scene(), scene()
    upgrading.findings.in_progress.append(("Upgrading", ""))
    forming.ever_ready = False
    silent.silence("lock-1")
    for each in (upgrading, forming, silent, scene(paused=True)):
        assert next_stage(each, "single") == "single"
    assert next_stage(scene(), "single", has_certificate=False) == "single"
    assert next_stage(scene(), "single") == "preparing"


@pytest.mark.parametrize(("created", "expected"), [(0, "shrinking"), (1, "paired")])
def test_new_cluster_cannot_use_a_pair__it_shrinks_unless_the_volume_is_older(
    created, expected, monkeypatch
):
    monkeypatch.setattr(RedisStep, "_obstacle", lambda _: "the certificate lacks a name")
    scene = Scene()
    scene.ever_ready = False
    assert next_stage(scene, "paired", created) == expected
    assert (len(scene.findings.refused), len(scene.findings.events_if_applied)) == (
        created,
        1 - created,
    )


@pytest.mark.parametrize(
    ("spec", "volumes", "expected"),
    [
        ({}, 0, "paired"),
        ({}, 1, "single"),
        ({"redis": {"replicas": 1}}, 0, "single"),
        ({"redis": {"replicas": 1}}, 2, "paired"),
        ({"redis": {"enabled": False}}, 2, "single"),
    ],
)
def test_first_stage__retained_volumes_override_the_spec(spec, volumes, expected):
    scene = Scene(**spec)
    scene.observed.owned.clear()
    for number in range(volumes + 1, 3):
        scene.observed.pvcs[f"data-c-redis-{number}"]["metadata"]["deletionTimestamp"] = EPOCH
    assert current_stage(SimpleNamespace(spec=scene.spec, status={}), scene.observed) == expected


def test_switchover__is_requested_once_from_a_responsive_node_and_never_forced():
    scene = Scene()
    scene.silence("cache-1")
    scene.nodes.change.side_effect = NodeError("refuses", "it lags")
    assert run(switch_over(scene.context(), scene.nodes, "redis-1")).endswith("primary: it lags")
    [call] = scene.nodes.change.call_args_list
    assert (call.args[1], call.args[4]["force"]) == ("cache-2", False)

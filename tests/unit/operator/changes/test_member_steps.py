"""Single steps of scaling, member replacement and rolling restarts."""

from unittest.mock import AsyncMock, Mock

import pytest
from step_scene import Scene

from dss_operator.changes import roller
from dss_operator.changes.replacer import LOCK_NODES, QUEUE_NODES, MemberReplacer
from dss_operator.changes.roller import GONE_AFTER_S, RESTART_GRACE_S, PodRoller, max_unavailable
from dss_operator.changes.rollout import STUCK_AFTER_S, Restart, Rollout
from dss_operator.changes.scaling import scale
from dss_operator.clients.kube import ApiError
from dss_operator.clients.node_client import NodeError
from dss_operator.plan.last_applied import Stage
from helpers.waiting import run

UP = {"up": True, "lost_disk": False, "role": "voter", "partitions": 1}
DOWN, LOST, LEARNER = UP | {"up": False}, UP | {"lost_disk": True}, UP | {"role": "learner"}


def set_members(scene, role, *rows):
    rows = [row | {"node_id": f"{role}-{n}"} for n, row in enumerate(rows, 1) if row]
    groups = [{"change_under_way": False, "members": rows}]
    scene.nodes.get.return_value = {"groups": groups} if role == "lock" else {"nodes": rows}


def scaling_progress(scene, role, in_transit=2, upgrading=False):
    stage = Stage(image="", level_max=0, pods=5, in_transit=in_transit)
    run(scale(scene.context(), role, stage, scene.nodes, upgrading=upgrading))
    return scene.findings.in_progress[-1][1].partition(": ")[2]


@pytest.mark.parametrize(
    ("role", "replicas", "rows", "silent", "change", "progress"),
    [
        ("lock", 3, (UP, UP), "", f"DELETE {LOCK_NODES}/lock-5", "leaving"),
        ("lock", 3, (DOWN, UP), "", f"DELETE {LOCK_NODES}/lock-4", "leaving"),
        ("lock", 3, (UP, UP), "lock-2", "", "lock-2 has not been polled"),
        ("lock", 3, (), "lock-2", "", "finishing"),
        ("lock", 5, (UP, LOST), "", f"DELETE {LOCK_NODES}/lock-5", "leaving"),
        ("lock", 5, (UP,), "", f"POST {LOCK_NODES}", "lock-5 is joining"),
        ("lock", 5, (), "lock-4", "", "lock-4 has not started"),
        ("lock", 5, (LEARNER,), "", "", "lock-4 is catching up"),
        ("lock", 5, (UP, UP), "lock-5", "", "lock-5 has not been polled"),
        ("queue", 3, (None, UP), "queue-5", f"POST {QUEUE_NODES}/queue-5/remove", "moving 0"),
        ("queue", 3, (UP,), "queue-2", "", "queue-2 does not answer"),
        ("queue", 3, (), "", "", "3 of 3 replicas"),
        ("queue", 5, (), "queue-4", "", "queue-4 has not started"),
        ("queue", 5, (UP,), "", f"POST {QUEUE_NODES}", "4 of 4 replicas"),
        ("queue", 5, (UP, LOST), "", f"POST {QUEUE_NODES}/queue-5/replace", "finishing"),
        ("queue", 5, (LOST, LOST), "", "", "finishing"),
    ],
)
def test_scaling__makes_one_safe_change(role, replicas, rows, silent, change, progress):
    scene = Scene(5, **{role: {"replicas": replicas}})
    set_members(scene, role, UP, UP, UP, *rows)
    scene.silence(silent)
    scene.nodes.change.return_value = {"new_copies": []}
    assert progress in scaling_progress(scene, role)
    assert (", ".join(scene.changes), scene.findings.members_changed) == (change, bool(change))
    assert scene.findings.in_transit == {f"{role}-4", f"{role}-5"}
    if progress == "finishing":
        kept = "; unused PVCs were kept: data-c-lock-4, data-c-lock-5" if replicas == 3 else ""
        assert scene.findings.events[0].message == f"scaled to {replicas} {role} nodes{kept}"


def test_scaling__waits_for_upgrades_the_first_start_and_departing_replicas():
    scene = Scene(5)
    set_members(scene, "queue", UP, UP, UP)
    scene.bodies["queue-1"]["groups"][0]["voters"] = ["queue-1", "queue-2", "queue-3"]
    assert "queue-4 is releasing" in scaling_progress(scene, "queue", upgrading=True)
    assert "the upgrade" in scaling_progress(scene, "queue", in_transit=0, upgrading=True)
    scene.ever_ready, scene.nodes.get.side_effect = False, NodeError("fails", "no quorum")
    assert "the 3 existing members" in scaling_progress(scene, "queue")
    assert scaling_progress(scene, "lock") == "no quorum"


def emptied(member):
    scene, emit = Scene(), AsyncMock()
    scene.make_unready(member)
    scene.bodies[member]["groups"] = []
    replacer = MemberReplacer(scene.nodes, emit)

    def reconcile(now=0, in_transit=()):
        run(replacer.reconcile("c", scene.spec, scene.observed, scene.poll, "", now, in_transit))
        return " ".join(replacer.messages)

    return scene, reconcile, emit


@pytest.mark.parametrize("role", ["lock", "queue"])
def test_replacement__is_announced_once_and_needs_every_other_member(role):
    scene, reconcile, emit = emptied(f"{role}-2")
    set_members(scene, role, UP, LOST, UP)
    scene.nodes.change.side_effect = NodeError("fails", "busy")
    assert reconcile(in_transit=[f"{role}-2"]) == ""
    for _ in range(2):
        assert reconcile().endswith("from the others. The last attempt failed: busy")
    assert (emit.call_count, scene.nodes.get.call_count) == (1, 2)
    assert scene.nodes.change.call_args.args[1] == "lock-1"
    scene.bodies[f"{role}-3"]["groups"][0]["voters"] = ["other"]
    scene.bodies[f"{role}-1"]["links"] = {}
    assert f"{role}-1 has no link to {role}-3 yet; {role}-3 is still receiving" in reconcile()
    assert len(scene.changes) == 2


def test_membership_is_unknown__an_empty_member_is_reported_late_and_never_replaced():
    scene, reconcile, _ = emptied("queue-1")
    scene.nodes.get.side_effect = NodeError("fails")
    assert reconcile(STUCK_AFTER_S - 1) == ""
    assert ("cannot report" in reconcile(STUCK_AFTER_S), scene.changes) == (True, [])


class Rolling(Scene):
    """A rollout whose plan is given."""

    def __init__(self, monkeypatch):
        super().__init__()
        self.plan, self.now_s = Mock(), 0
        monkeypatch.setattr(roller, "plan_rollout", self.plan)
        monkeypatch.setattr(roller, "_rollout_pending", lambda observed: True)
        monkeypatch.setattr(roller, "InPlaceUpdater", lambda kube: AsyncMock())
        self.roller = PodRoller(self.kube, lambda: self.now_s)

    def roll(self, *pods, **options):
        options = {"uid": "pod-uid", "version": "1", "idle": False, "was_healthy": True} | options
        restarts = tuple(Restart(pod=pod, **options) for pod in pods)
        self.plan.return_value = Rollout(restarts=restarts, waits=() if pods else ("waiting",))
        return run(self.roller.roll("c", "ns", self.spec, self.observed, self.poll, self.now_s))


@pytest.mark.parametrize("options", [{}, {"idle": True}, {"skips_budget": True}])
def test_restart__respects_the_disruption_budget_unless_exempt(monkeypatch, options):
    scene = Rolling(monkeypatch)
    assert len(scene.roll("c-lock-1", **options)) == 1
    assert (scene.kube.evict.called, scene.kube.delete.called) == (not options, bool(options))
    assert bool(scene.roller.restarting(scene.observed)) == ("idle" not in options)
    scene.pod("lock-1")["metadata"]["uid"] = "new"
    assert (scene.roller.restarting(scene.observed), scene.roller.busy) == (set(), True)


def test_eviction_is_refused__the_others_proceed_unless_the_api_is_down(monkeypatch):
    scene = Rolling(monkeypatch)
    scene.kube.evict.side_effect = [ApiError(status, "", "no") for status in (429, 403, 404, 0)]
    assert len(scene.roll("a", "b", "c")) == 1
    assert scene.roller.rollout.waits == (
        "a: its disruption budget allows no eviction now",
        "b: no",
    )
    with pytest.raises(ApiError):
        scene.roll("a")


def test_restarted_pod_stays_unready__its_grace_ends_but_it_never_counts_as_gone(monkeypatch):
    scene = Rolling(monkeypatch)
    scene.roll()
    assert scene.roller.busy
    scene.roll("c-lock-1")
    scene.make_unready("lock-1", "lock-2")
    for scene.now_s in (0, RESTART_GRACE_S - 1, GONE_AFTER_S):
        scene.roll()
        is_recent = scene.now_s < RESTART_GRACE_S
        assert scene.roller.busy == bool(scene.roller.restarting(scene.observed)) == is_recent
    assert scene.plan.call_args.args[-1] == {"c-lock-2"}


def test_disruption_budget__grows_by_the_gone_pods_up_to_the_tolerated_failures():
    scene = Scene(5, cache={"replicas": 5})
    scene.make_unready("lock-1", "cache-1")
    limits = max_unavailable("c", scene.spec, scene.observed, GONE_AFTER_S)
    assert limits == {"lock": 1, "queue": 1, "cache": 2}


def test_member_does_not_respond__it_is_not_taken_for_empty():
    scene, reconcile, _ = emptied("lock-2")
    set_members(scene, "lock", UP, LOST, UP)
    scene.silence("lock-2")
    assert (reconcile(STUCK_AFTER_S), scene.changes) == ("", [])

"""Members that come up with an empty disk are replaced one at a time, and only when it is safe."""

from collections.abc import Callable
from typing import Any

import pytest

from dss_operator.changes.replacement import plan_replacement
from dss_operator.clients.node_client import MemberStatus, NodeError
from helpers.fakes.kube_api import Killed
from helpers.in_process.operator.reconciler import Lab
from helpers.waiting import run

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

LOCK_STEPS = ["DELETE /v1/raft/members/lock-2", "POST /v1/raft/members lock-2"]
QUEUE_STEPS = ["POST /v1/queue-nodes/queue-2/replace"]


async def _lose(lab: Lab, *members: str, away: tuple[str, ...] = (), seconds: int = 60) -> None:
    """Recreate the members' pods and PVCs, so that they come up empty."""
    lab.nodes.empty = set(members)
    for member in members:
        lab.api.remove("pods", f"demo-{member}")
        lab.api.remove("persistentvolumeclaims", f"data-demo-{member}")
    await _run_rounds(lab, away, seconds)


async def _run_rounds(lab: Lab, away: tuple[str, ...] = (), seconds: int = 60) -> None:
    """Run the controllers and reconcile. Members without data are not ready."""
    unready = {f"demo-{member}" for member in away}
    for _ in range(seconds // 5):
        empty = {f"demo-{member}" for member in lab.nodes.empty}
        lab.api.run_sets(ready=lambda pod: pod not in unready | empty)  # noqa: B023
        await lab.reconcile(5)
        await lab.sample(0)


async def _formed(**spec: Any) -> Lab:
    lab = Lab(**spec)
    await lab.formed()
    return lab


def _replacement_events(lab: Lab) -> list[str]:
    return [event["message"] for event in lab.api.events if event["reason"] == "Readmission"]


def test_lock_and_queue_node_lost_their_disks__replaced_with_one_event_each() -> None:
    async def scenario() -> None:
        lab = await _formed()
        await _lose(lab, "lock-2", "queue-2")
        assert sorted(lab.nodes.changes) == sorted([*LOCK_STEPS, *QUEUE_STEPS])
        assert [message.split()[0] for message in sorted(_replacement_events(lab))] == [
            "lock-2",
            "queue-2",
        ]
        assert lab.condition("Degraded") == ("False", "AsDeclared")
        touched = {(call.verb, call.plural) for call in lab.api.writes}
        assert not touched & {("delete", "pods"), ("delete", "persistentvolumeclaims")}
        assert lab.api.evictions == []

    run(scenario())


def test_healthy_cluster_or_pod_restart__the_membership_is_not_queried() -> None:
    async def scenario() -> None:
        lab = await _formed()
        requests: list[str] = []
        original = lab.nodes.get

        async def get(host: str, path: str, token: str) -> Any:
            requests.append(path)
            return await original(host, path, token)

        lab.nodes.get = get  # type: ignore[method-assign]
        await _run_rounds(lab)
        await _run_rounds(lab, away=("lock-2", "queue-3"))
        assert not {"/v1/raft/members", "/v1/queue-nodes"} & set(requests)
        assert lab.nodes.changes == []

    run(scenario())


# (name, members with lost disks, other unready pods, expected status message)
WAITS: list[tuple[str, tuple[str, ...], tuple[str, ...], str]] = [
    ("another lock node is away", ("lock-2",), ("lock-3",), "lock-3 is not ready"),
    ("another queue node is away", ("queue-2",), ("queue-1",), "queue-1 is not ready"),
    ("two lock nodes of three", ("lock-1", "lock-2"), (), "no majority without the old data"),
    ("two queue nodes of three", ("queue-1", "queue-3"), (), "no majority without the old data"),
]


@pytest.mark.parametrize(
    ("lost", "away", "expected"), [x[1:] for x in WAITS], ids=[x[0] for x in WAITS]
)
def test_a_majority_may_be_at_stake__nothing_is_done_and_the_status_names_the_command(
    lost: tuple[str, ...], away: tuple[str, ...], expected: str
) -> None:
    async def scenario() -> None:
        lab = await _formed()
        await _lose(lab, *lost, away=away)
        assert lab.nodes.changes == []
        assert _replacement_events(lab) == []
        assert lab.condition("Degraded") == ("True", "DiskLost")
        message = lab.message("Degraded")
        assert expected in message
        assert "dss members replace" in message
        assert all(member in message for member in lost)
        if away:  # replacement resumes automatically
            await _run_rounds(lab)
            assert len(lab.nodes.changes) in (1, 2)
            assert lab.condition("Degraded") == ("False", "AsDeclared")

    run(scenario())


def test_no_quorum__empty_disks_are_distinguished_from_starting_nodes() -> None:
    async def scenario() -> None:
        lab = await _formed()
        lab.nodes.leader = None
        await _lose(lab, "lock-2", "lock-3", seconds=20)
        assert lab.condition("Degraded") == ("True", "MembersNotReady")
        await _run_rounds(lab)
        assert lab.condition("Degraded") == ("True", "DiskLost")
        assert "no majority without the old data" in lab.message("Degraded")

    run(scenario())


def test_two_lock_nodes_of_five__left_to_an_administrator() -> None:
    async def scenario() -> None:
        lab = Lab(lock={"replicas": 5})
        lab.nodes.members["lock"] = 5
        await lab.formed()
        await _lose(lab, "lock-4", "lock-5")
        assert lab.nodes.changes == []
        assert "run: dss members replace. Also" in lab.message("Degraded")

    run(scenario())


def test_partitions_with_a_single_replica__their_only_disk_is_not_replaced() -> None:
    async def scenario() -> None:
        lab = await _formed(queue={"replicas": 3, "replicationFactor": 1})
        await _lose(lab, "queue-2")
        assert lab.nodes.changes == []
        assert "no majority without the old data" in lab.message("Degraded")

    run(scenario())


def test_paused__no_member_is_replaced() -> None:
    async def scenario() -> None:
        lab = await _formed()
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(paused=True))
        await _lose(lab, "lock-2", "queue-2")
        assert lab.nodes.changes == []
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(paused=False))
        await _run_rounds(lab)
        assert len(lab.nodes.changes) == 3

    run(scenario())


def test_new_cluster__its_empty_nodes_are_not_taken_for_lost() -> None:
    async def scenario() -> None:
        lab = Lab()
        lab.nodes.empty = {f"{role}-{at}" for role in ("lock", "queue") for at in (1, 2, 3)}
        await _run_rounds(lab)
        assert lab.nodes.changes == []
        assert lab.condition("Degraded")[1] != "DiskLost"

    run(scenario())


def test_refused_by_the_nodes__the_status_quotes_them_and_one_event_is_emitted() -> None:
    async def scenario() -> None:
        lab = await _formed()

        async def change(*_: Any) -> None:
            raise NodeError("answered 409 feature_level", "queue-1 must be upgraded first")

        lab.nodes.change = change  # type: ignore[method-assign]
        await _lose(lab, "queue-2")
        await _run_rounds(lab, seconds=400)
        assert "queue-1 must be upgraded first" in lab.message("Degraded")
        assert len(_replacement_events(lab)) == 1

    run(scenario())


@pytest.mark.parametrize("at", range(6))
def test_killed_around_each_change__the_next_process_completes_the_replacement(at: int) -> None:
    """Crash before and after each of the three membership changes."""

    async def scenario() -> None:
        lab = await _formed()
        calls = 0

        def die(change: str) -> None:
            nonlocal calls
            calls += 1
            if calls == at + 1:
                raise Killed(change)

        lab.nodes.on_change = die
        with pytest.raises(Killed):
            await _lose(lab, "lock-2", "queue-2")
        lab.process()
        await _run_rounds(lab)
        assert sorted(lab.nodes.changes) == sorted([*LOCK_STEPS, *QUEUE_STEPS])
        assert lab.nodes.empty == set()
        assert {message.split()[0] for message in _replacement_events(lab)} == {"lock-2", "queue-2"}
        assert lab.condition("Degraded") == ("False", "AsDeclared")

    run(scenario())


# --- the decision ---

LOCKS = ("lock-1", "lock-2", "lock-3")


def _member_status(
    member: str, groups: list[dict[str, Any]], peers: tuple[str, ...] = LOCKS
) -> MemberStatus:
    links = {peer: {"up": True} for peer in peers if peer != member}
    body = {"links": links, "groups": groups}
    return MemberStatus(member=member, pod=member, pod_uid="1", at_ms=0, body=body)


def _group(group: int, member: str, voters: tuple[str, ...] = LOCKS, **more: Any) -> dict[str, Any]:
    role = "leader" if member == "lock-1" else "follower"
    found = {"group_id": group, "role": role, "commit_index": 9_000, "applied_index": 9_000}
    return found | {"voters": voters} | more


def _locks(
    change: Callable[[dict[str, MemberStatus]], None] = lambda statuses: None,
) -> dict[str, MemberStatus]:
    """Return the statuses of three lock nodes, of which lock-2 has lost its disk."""
    statuses = {m: _member_status(m, [_group(0, m), _group(1, m)]) for m in LOCKS}
    statuses["lock-2"] = _member_status("lock-2", [])
    change(statuses)
    return statuses


def _view(*rows: dict[str, Any] | None) -> dict[str, Any]:
    """Return a membership view with the given state of lock-2 in each Raft group."""
    return {"groups": [{"members": [{"node_id": "lock-2"} | row] if row else []} for row in rows]}


OLD, NEW = {"lost_disk": True}, {"lost_disk": False}


@pytest.mark.parametrize(
    ("view", "verb"),
    [
        (_view(OLD, OLD), "remove"),
        (_view(None, OLD), "remove"),  # the operator crashed between the groups
        (_view(None, None), "add"),
        (_view(NEW, None), "add"),
        (_view(NEW, NEW), ""),  # lock-2 has not been notified yet
    ],
)
def test_lock_node__the_remaining_step_is_chosen(view: dict[str, Any], verb: str) -> None:
    finding = plan_replacement(["lock-2"], LOCKS, {"lock-1", "lock-3"}, _locks(), view, 1)
    assert (finding.verb if finding.member else "") == verb


def _learner(statuses: dict[str, MemberStatus]) -> None:
    groups = [_group(0, "lock-3"), _group(1, "lock-3", ("lock-1", "lock-2"))]
    statuses["lock-3"] = _member_status("lock-3", groups)


def _behind(statuses: dict[str, MemberStatus]) -> None:
    groups = [_group(0, "lock-3"), _group(1, "lock-3", applied_index=10)]
    statuses["lock-3"] = _member_status("lock-3", groups)


def _unlinked(statuses: dict[str, MemberStatus]) -> None:
    groups = [_group(0, "lock-3"), _group(1, "lock-3")]
    statuses["lock-3"] = _member_status("lock-3", groups, peers=())


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (_learner, "lock-3 is still receiving data"),
        (_behind, "lock-3 is catching up with lock-1"),
        (_unlinked, "lock-3 has no link to lock-1 yet"),
    ],
)
def test_another_member_is_unhealthy__waits_for_it(
    change: Callable[[dict[str, MemberStatus]], None], expected: str
) -> None:
    finding = plan_replacement(
        ["lock-2"], LOCKS, {"lock-1", "lock-3"}, _locks(change), _view(OLD, OLD), 1
    )
    assert finding.member == ""
    assert expected in finding.message


def test_membership_unavailable__nothing_is_done() -> None:
    finding = plan_replacement(["lock-2"], LOCKS, {"lock-1", "lock-3"}, _locks(), None, 1)
    assert finding.member == ""
    assert "cannot report" in finding.message

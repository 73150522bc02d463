"""Edits by other field managers are reverted once, and reported as conflicts if they recur."""

from typing import Any

import pytest

from dss_operator.plan.apply import CONFLICT_WINDOW_S
from helpers.in_process.operator.reconciler import Lab
from helpers.waiting import run


def _set_port(obj: dict[str, Any]) -> None:
    obj["spec"]["ports"][0]["port"] = 9


async def _overwrite_repeatedly(lab: Lab) -> None:
    """Simulate a controller that overwrites the field again after each revert."""
    await lab.formed()
    lab.api.edit("services", "demo-lock", _set_port, manager="their-controller")
    await lab.reconcile()
    assert lab.api.get("services", "demo-lock")["spec"]["ports"][0]["port"] == 8000
    lab.api.edit("services", "demo-lock", _set_port, manager="their-controller")
    await lab.reconcile()


def test_field_overwritten_again__reported_and_left_alone() -> None:
    async def scenario() -> None:
        lab = Lab()
        await _overwrite_repeatedly(lab)
        assert lab.api.get("services", "demo-lock")["spec"]["ports"][0]["port"] == 9
        assert lab.condition("Degraded") == ("True", "FieldConflict")
        assert "their-controller owns spec.ports" in lab.message("Degraded")
        assert lab.api.reasons().count("FieldConflict") == 1

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_ongoing_conflict__further_reconciles_write_and_emit_nothing() -> None:
    async def scenario() -> None:
        lab = Lab()
        await _overwrite_repeatedly(lab)
        await lab.sample()
        lab.api.forget_calls()
        version = lab.api.version
        for _ in range(10):
            await lab.reconcile(30)
            await lab.sample()
        assert {(repr(call), call.query["force"]) for call in lab.api.writes} == {
            ("patch services/demo-lock", "false")
        }
        assert lab.api.version == version
        assert lab.api.reasons().count("FieldConflict") == 1
        assert lab.condition("Degraded") == ("True", "FieldConflict")

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_conflict_held_for_hours__never_forced_again() -> None:
    async def scenario() -> None:
        lab = Lab()
        await _overwrite_repeatedly(lab)
        lab.api.forget_calls()
        for _ in range(30):
            await lab.reconcile(CONFLICT_WINDOW_S / 2)
        assert lab.api.get("services", "demo-lock")["spec"]["ports"][0]["port"] == 9
        assert {call.query["force"] for call in lab.api.writes if not call.sub} == {"false"}
        assert lab.condition("Degraded") == ("True", "FieldConflict")

    run(scenario())


ADDED = [
    ("configmaps", "demo-peers", lambda obj: obj["data"].update(extra="x"), "data.extra"),
    ("statefulsets", "demo-lock", lambda obj: obj["spec"]["template"]["spec"]["containers"].append(
        {"name": "sidecar", "image": "x"}), "spec.template.spec.containers"),
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("plural", "name", "add", "field"), ADDED, ids=["data", "container"])
def test_recurring_addition__removed_once_then_reported(
    plural: str, name: str, add: Any, field: str
) -> None:
    """Simulate a webhook that re-adds a field. On a pod template, each revert is a rollout."""

    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        for number in range(10):
            if number < 2:
                lab.api.edit(plural, name, add, manager="injector")
            await lab.reconcile()
        patches = [call for call in lab.api.writes if call.plural == plural]
        assert len(patches) == 2  # an apply and a merge patch, once
        assert lab.condition("Degraded") == ("True", "FieldConflict")
        assert f"another manager owns {field}" in lab.message("Degraded")
        assert lab.cluster.next_reconcile - lab.clock.now > 2

    run(scenario())


def test_webhook_rewrites_what_is_applied__reported_and_not_repeated_at_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        store = lab.api._store

        def rewriting(key: Any, obj: Any, *rest: Any, **named: Any) -> Any:
            if key[0] == "services" and key[2] == "demo-lock":
                obj["spec"]["ports"][0]["port"] = 9
            return store(key, obj, *rest, **named)

        monkeypatch.setattr(lab.api, "_store", rewriting)
        lab.api.edit("services", "demo-lock", lambda obj: None)
        lab.api.owners["services", "ns", "demo-lock"].pop("kubectl-edit", None)
        lab.api.forget_calls()
        for _ in range(5):
            await lab.reconcile(30)
        assert len([call for call in lab.api.writes if call.plural == "services"]) <= 5
        assert lab.condition("Degraded") == ("True", "ApplyRefused")
        assert "changes spec.ports[0].port" in lab.message("Degraded")
        assert lab.cluster.next_reconcile - lab.clock.now > 2
        assert "Repaired" not in lab.api.reasons()

    run(scenario())


def test_other_manager_gives_up__condition_clears() -> None:
    async def scenario() -> None:
        lab = Lab()
        await _overwrite_repeatedly(lab)

        def back(obj: dict[str, Any]) -> None:
            obj["spec"]["ports"][0]["port"] = 8000

        lab.api.edit("services", "demo-lock", back, manager="their-controller")
        await lab.reconcile()
        assert lab.condition("Degraded") == ("False", "AsDeclared")

    run(scenario())


def test_field_released_within_the_window__applied_in_the_next_reconcile() -> None:
    async def scenario() -> None:
        lab = Lab()
        await _overwrite_repeatedly(lab)
        lab.api.owners["services", "ns", "demo-lock"]["their-controller"].clear()
        await lab.reconcile()
        assert lab.api.get("services", "demo-lock")["spec"]["ports"][0]["port"] == 8000
        assert lab.condition("Degraded") == ("False", "AsDeclared")

    run(scenario())


def test_two_users_edit_one_after_the_other__both_reverted() -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        for manager in ("kubectl-edit", "kubectl-patch"):
            lab.api.edit("services", "demo-lock", _set_port, manager=manager)
            await lab.reconcile()
            assert lab.api.get("services", "demo-lock")["spec"]["ports"][0]["port"] == 8000
        assert lab.condition("Degraded") == ("False", "AsDeclared")

    run(scenario())


def test_foreign_annotation_and_label__left_alone() -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.formed()

        def note(obj: dict[str, Any]) -> None:
            obj["metadata"].setdefault("annotations", {})["team"] = "a"
            obj["metadata"]["labels"]["team"] = "a"

        lab.api.edit("services", "demo-lock", note)
        await lab.reconcile()
        assert lab.api.writes == []
        assert lab.api.get("services", "demo-lock")["metadata"]["labels"]["team"] == "a"

    run(scenario())

"""The operator converges after any API call fails, and after a crash at any call."""

from typing import Any

import pytest

from helpers.fakes.kube_api import Killed
from helpers.in_process.operator.reconciler import Lab
from helpers.waiting import run

SPEC: dict[str, Any] = {"ingress": {"enabled": True, "host": "dss.local"}}


async def _reference() -> tuple[dict[str, Any], int]:
    """Return the state that an undisturbed operator reaches, and the number of calls it needs."""
    lab = Lab(**SPEC)
    await lab.settle()
    return lab.state(), len(lab.api.calls)


async def _converge(lab: Lab, wanted: dict[str, Any]) -> None:
    await lab.settle(ticks=20)
    assert lab.state() == wanted
    assert lab.condition("Ready") == ("True", "Serving")
    lab.api.forget_calls()
    await lab.reconcile(60)
    assert lab.api.writes == []


FAULTS = [409, 429, 500, 503, "lost", "timeout"]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.slow
@pytest.mark.smoke(first_only=True)
def test_call_fails_once__converges_all_the_same(fault: int | str) -> None:
    """Fail each call in turn, with two of the six fault types each."""

    async def scenario() -> None:
        wanted, calls = await _reference()
        assert calls >= 100
        for number in range(1 + FAULTS.index(fault) % 3, calls + 1, 3):
            lab = Lab(**SPEC)
            lab.api.faults[number] = fault
            await _converge(lab, wanted)

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("status", [403, 422])
def test_persistently_refused_then_allowed__reported_then_converges(status: int) -> None:
    async def scenario() -> None:
        wanted, _ = await _reference()
        lab = Lab(**SPEC)

        def refuse(call: Any) -> int | None:
            return status if (call.verb, call.plural) == ("patch", "ingresses") else None

        lab.api.fault_by = refuse
        for _ in range(5):
            lab.api.run_sets()
            await lab.reconcile()
            await lab.sample()
        assert lab.condition("Degraded") == ("True", "ApplyRefused")
        assert "Ingress demo" in lab.message("Degraded")
        assert lab.condition("Progressing") == ("False", "ApplyRefused")
        assert lab.condition("Ready") == ("True", "Serving")  # the other objects were created
        lab.api.fault_by = lambda call: None
        await _converge(lab, wanted)
        assert lab.condition("Degraded") == ("False", "AsDeclared")
        assert lab.api.reasons().count("ApplyRefused") == 1

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    "broken", [("list", "services", 429), ("patch", "configmaps", 503)], ids=["look", "write"]
)
def test_spec_change_while_reconciles_fail__not_reported_as_applied(
    broken: tuple[str, str, int],
) -> None:
    verb, plural, status = broken

    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        generation = lab.resource["metadata"]["generation"]
        change = {"lock": {"heartbeatMs": 60}, "cache": {"leaseMs": 2_000}}
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(change))
        lab.api.edit("configmaps", "demo-peers", lambda obj: obj["data"].update(extra="x"))
        lab.api.fault_by = lambda call: status if (call.verb, call.plural) == (verb, plural) else 0
        for _ in range(3):
            await lab.reconcile()
            await lab.sample()
            assert lab.status["observedGeneration"] == generation
            assert lab.condition("Progressing") == ("True", "Waiting")
        lab.api.fault_by = lambda call: None
        await lab.settle()
        assert lab.status["observedGeneration"] == generation + 1
        assert lab.condition("Progressing") == ("False", "Settled")

    run(scenario())


def test_reconciles_fail_without_a_spec_change__reported_only_if_it_lasts() -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.formed()
        lab.api.fault_by = lambda call: 429 if call.verb == "list" else 0
        reported = []
        for _ in range(6):
            await lab.reconcile()
            await lab.sample()
            reported.append(lab.condition("Progressing")[1])
        assert reported == ["Settled"] * 4 + ["Waiting"] * 2

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_one_object_always_gets_500__refused_and_the_pods_still_restart() -> None:
    async def scenario() -> None:
        lab = Lab(**SPEC)
        await lab.formed()
        change = {"lock": {"heartbeatMs": 60}, "ingress": SPEC["ingress"] | {"className": "other"}}
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(change))
        lab.api.fault_by = lambda call: 500 if (
            (call.verb, call.plural) == ("patch", "ingresses")
        ) else 0  # fmt: skip
        for _ in range(12):
            lab.api.run_sets()
            await lab.reconcile()
            await lab.sample()
        assert lab.condition("Degraded") == ("True", "ApplyRefused")
        assert "Ingress demo" in lab.message("Degraded")
        assert {name for name, _ in lab.api.evictions} >= {f"demo-lock-{n}" for n in (1, 2, 3)}

    run(scenario())


def test_namespace_being_deleted__stops_quietly_after_one_try(
    caplog: pytest.LogCaptureFixture,
) -> None:
    ends = {
        "code": 403, "reason": "Forbidden", "message": "because it is being terminated",
        "details": {"causes": [{"reason": "NamespaceTerminating", "field": "metadata.namespace"}]},
    }  # fmt: skip

    async def scenario() -> None:
        lab = Lab()
        lab.api.fault_by = lambda call: ends if call.plural not in ("dssclusters",) and (
            call.verb in ("patch", "create")
        ) else None  # fmt: skip
        await lab.reconcile()
        assert len([call for call in lab.api.writes if call.plural != "dssclusters"]) == 1
        assert lab.condition("Progressing") == ("True", "Waiting")
        assert lab.condition("Degraded") == ("False", "RollingOut")
        assert "not recorded" not in caplog.text

    run(scenario())


def test_api_server_outage__backs_off_then_recovers() -> None:
    async def scenario() -> None:
        lab = Lab(**SPEC)
        await lab.formed()
        lab.api.fault_by = lambda call: "away"
        waits = []
        for _ in range(8):
            await lab.reconcile()
            waits.append(lab.cluster.next_reconcile - lab.clock.now)
        assert waits[0] < 3
        assert 20 < waits[-1] <= 40
        lab.api.fault_by = lambda call: None
        lab.api.remove("services", "demo-lock")
        await lab.reconcile()
        assert lab.api.has("services", "demo-lock")
        assert lab.condition("Ready") == ("True", "Serving")

    run(scenario())


@pytest.mark.slow
def test_killed_at_every_call_while_creating__the_next_process_converges() -> None:
    async def scenario() -> None:
        wanted, calls = await _reference()
        points = 2 * calls
        assert points >= 200
        for point in range(1, points + 1):
            lab = Lab(**SPEC)
            lab.api.kill_at = point
            with pytest.raises(Killed):
                await lab.settle()
            lab.api.kill_at = 0
            lab.process()
            await _converge(lab, wanted)

    run(scenario())


@pytest.mark.slow
def test_killed_before_every_call_while_repairing__the_next_process_converges() -> None:
    async def damage(lab: Lab) -> None:
        await lab.formed()
        lab.api.remove("services", "demo-lock")
        lab.api.remove("secrets", "demo-auth")
        lab.api.edit("configmaps", "demo-peers", lambda obj: obj["data"].update(extra="x"))
        lab.api.edit("statefulsets", "demo-queue", lambda obj: obj["spec"].update(replicas=7))

    async def scenario() -> None:
        wanted, _ = await _reference()
        lab = Lab(**SPEC)
        await damage(lab)
        await lab.settle()
        calls = len(lab.api.calls)
        assert lab.state() == wanted
        for point in range(1, 2 * calls + 1, 2):
            lab = Lab(**SPEC)
            await damage(lab)
            lab.api.kill_at = point
            with pytest.raises(Killed):
                await lab.settle()
            lab.api.kill_at = 0
            lab.process()
            await _converge(lab, wanted)

    run(scenario())


def test_bug_in_a_reconcile__logged_counted_and_survived(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        lab = Lab()
        with monkeypatch.context() as patched:
            patched.setattr("dss_operator.cluster.plan", lambda *args: 1 / 0)
            assert await lab.reconcile()
        assert "reconcile failed" in caplog.text
        count = lab.metrics.registry.get_sample_value
        assert count("dss_operator_reconciles_total", {"result": "defect"}) == 1
        await lab.settle()
        assert lab.condition("Ready") == ("True", "Serving")

    run(scenario())


def test_lease_lost_during_a_reconcile__no_write_is_sent() -> None:
    async def scenario() -> None:
        lab = Lab()
        lab.kube.lease_remaining_s = lambda: 0.0
        await lab.reconcile()
        assert lab.api.writes == []
        assert lab.api.names("services") == []
        lab.kube.lease_remaining_s = lambda: 5.0
        await lab.settle()
        assert lab.condition("Ready") == ("True", "Serving")

    run(scenario())

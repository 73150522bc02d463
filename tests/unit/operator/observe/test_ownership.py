"""Two operators watch the same DSSCluster: one manages it, and the other ignores it."""

import pytest

from dss_operator.observe.ownership import Ownership
from dss_operator.settings import Settings
from dss_operator.state import Resource
from helpers.in_process.operator.reconciler import Lab
from helpers.waiting import run


def _other(lab: Lab, *, namespace: str = "dss-two", watches: str = "") -> Lab:
    """Return a second operator, in another namespace, that uses the same API server."""
    other = Lab()
    other.api, other.clock, other.nodes = lab.api, lab.clock, lab.nodes
    other.process(
        Settings(
            pod_id="op-2", pod_namespace=namespace, watch_namespaces=(watches,) if watches else ()
        )
    )
    return other


async def _both(first: Lab, second: Lab, rounds: int = 5) -> None:
    for _ in range(rounds):
        for lab in (first, second):
            await lab.leadership.try_acquire_or_renew()
            await lab.reconcile(3)
            await lab.sample(0)


def _owner_namespaces(lab: Lab) -> str:
    return str(lab.api.get("networkpolicies", "demo-nodes")["spec"]["ingress"])


def test_two_operators_for_all_namespaces__the_first_manages_the_cluster() -> None:
    async def scenario() -> None:
        lab = Lab()
        second = _other(lab)
        await lab.leadership.try_acquire_or_renew()
        await _both(lab, second)
        await lab.settle()
        lab.api.forget_calls()
        await _both(lab, second)
        assert lab.api.writes == []
        assert lab.status["operator"] == "dss-system/dss-operator"
        assert "dss-two" not in _owner_namespaces(lab)

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_first_operator_removed__the_second_takes_over_after_a_minute() -> None:
    async def scenario() -> None:
        lab = Lab()
        second = _other(lab)
        await lab.leadership.try_acquire_or_renew()
        await lab.formed()
        for _ in range(5):
            await second.reconcile(10)
        assert lab.api.writes == []
        await second.reconcile(30)
        await second.settle()
        assert lab.status["operator"] == "dss-two/dss-operator"
        await _both(lab, second)  # the first operator returns, and does not take over
        assert lab.status["operator"] == "dss-two/dss-operator"

    run(scenario())


def test_tokens_rotated_under_another_operator__old_ones_stay_revoked() -> None:
    async def scenario() -> None:
        lab = Lab()
        second = _other(lab)
        await lab.leadership.try_acquire_or_renew()
        await lab.formed()
        for _ in range(7):
            await second.reconcile(10)
        await _both(lab, second)
        assert lab.status["operator"] == "dss-two/dss-operator"
        new = dict.fromkeys(("admin", "client", "operator"), "bmV3LXRva2Vu")
        lab.api.edit("secrets", "demo-tokens", lambda obj: obj["data"].update(new))
        for _ in range(7):  # the second one is gone
            await lab.reconcile(10)
        assert lab.status["operator"] == "dss-system/dss-operator"
        assert lab.api.get("secrets", "demo-tokens")["data"].items() >= new.items()

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_namespaced_operator__takes_precedence_over_the_cluster_wide_one() -> None:
    async def scenario() -> None:
        lab = Lab()
        await lab.leadership.try_acquire_or_renew()
        await lab.formed()
        second = _other(lab, namespace="ns", watches="ns")
        second.leadership.name = "dss-operator.ns"
        await _both(lab, second)
        assert lab.status["operator"] == "ns/dss-operator.ns"
        lab.api.forget_calls()
        await _both(lab, second)
        assert lab.api.writes == []

    run(scenario())


def test_both_reconcile_a_new_cluster_at_once__one_write_wins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Let the first operator take ownership between the second's read and write."""

    async def scenario() -> None:
        lab = Lab()
        second = _other(lab)
        keeper = Ownership.other_owner

        async def late(self: Ownership, resource: Resource) -> str:
            monkeypatch.setattr(Ownership, "other_owner", keeper)
            await lab.reconcile()
            lab.api.forget_calls()
            return await keeper(self, resource)

        monkeypatch.setattr(Ownership, "other_owner", late)
        await second.reconcile()
        assert second.cluster.failures == 1  # it got a 409 Conflict
        assert [repr(call) for call in lab.api.writes] == ["patch dssclusters/demo/status"]
        assert lab.status["operator"] == "dss-system/dss-operator"

    run(scenario())

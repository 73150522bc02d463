"""Clusters whose release or feature level is too old for this operator."""

import pytest

from helpers.in_process.operator.changes import (
    NEW,
    OLD,
    UNSUPPORTED,
    ChangesLab,
    scenario,
    serving,
)


async def of_an_earlier_operator(monkeypatch, **spec) -> ChangesLab:
    """Return a running cluster whose data is at level 6, after an upgrade of the operator."""

    async def supported(_) -> str:
        return ""

    with monkeypatch.context() as earlier:
        earlier.setattr("dss_operator.cluster.unsupported_reason", supported)
        lab = ChangesLab(**spec)
        lab.nodes.data_level = 6
        await lab.converge()
    lab.process()
    return lab


async def assert_unchanged(lab: ChangesLab, expected: str, **change) -> None:
    before = lab.state(), lab.uids("pods")
    lab.want(**change)
    await lab.run_rounds(4)
    assert lab.condition("Progressing") == ("False", "InvalidSpec")
    assert expected in lab.message("Progressing")
    assert (lab.state(), lab.uids("pods")) == before


@pytest.mark.parametrize("change", [{"lock": {"replicas": 5}}, {"image": OLD}, {"image": NEW}])
@scenario
async def test_older_release__nothing_is_changed(monkeypatch, change):
    lab = await of_an_earlier_operator(monkeypatch, image=UNSUPPORTED)
    await assert_unchanged(lab, "runs release 0.3.0, but this operator needs 0.4.0", **change)
    assert lab.condition("Ready") == ("True", "Serving")


@scenario
async def test_older_release_that_does_not_respond__nothing_is_changed(monkeypatch):
    lab = await of_an_earlier_operator(monkeypatch, image=UNSUPPORTED)
    lab.nodes.silent = {pod.removeprefix("demo-") for pod in lab.api.names("pods")}
    await assert_unchanged(lab, "no member reports its release", image=NEW)


@scenario
async def test_older_release__stuck_elections_are_left_alone(monkeypatch):
    lab = await of_an_earlier_operator(monkeypatch, image=UNSUPPORTED)
    await lab.run_rounds(1)
    assert "0.3.0" in lab.cluster._busy_reason(lab.cluster._resource, lab.cluster._observed)


@pytest.mark.parametrize("cap", [1, 6])
@scenario
async def test_low_cap_is_added__no_pod_gets_it(cap):
    await assert_unchanged(await serving(image=NEW), "spec.featureLevelMax", featureLevelMax=cap)


@scenario
async def test_new_cluster_with_a_low_cap__gets_no_pods():
    lab = ChangesLab(image=NEW, featureLevelMax=6)
    await lab.run_rounds(3)
    assert "spec.featureLevelMax" in lab.message("Progressing")
    assert not lab.api.names("statefulsets")


@pytest.mark.slow
@scenario
async def test_capped_cluster__is_upgraded_only_after_its_last_node_has_lost_the_cap(monkeypatch):
    lab = await of_an_earlier_operator(monkeypatch, featureLevelMax=6)
    await assert_unchanged(lab, "Remove it without changing spec.image", image=NEW)
    await assert_unchanged(lab, f"revert to {OLD}", featureLevelMax=0)
    lab.want(image=OLD)
    while len(lab.api.evictions) < 7:
        await lab.run_rounds(1)
    lab.nodes.data_level = 7
    lab.want(image=NEW)  # All templates are free of the cap, but the last cache node still has it.
    await lab.run_rounds(4)
    assert f"revert to {OLD}" in lab.message("Progressing")
    assert lab.nodes.image("lock-3") == OLD
    lab.want(image=OLD)
    await lab.converge()
    lab.want(image=NEW)
    await lab.converge()
    assert lab.nodes.image("cache-1") == NEW

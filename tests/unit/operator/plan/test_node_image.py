"""An operator with a newer default image upgrades no cluster that did not ask for it."""

import pytest
from msgspec.structs import replace

from dss_operator.plan.node_image import NODE_IMAGE
from helpers.in_process.operator.changes import BROKEN, NEW, OLD, scenario, serving
from helpers.in_process.operator.reconciler import Lab

OFF = {"enabled": False}


def images(lab):
    pods = [lab.api.get("pods", name) for name in lab.api.names("pods") if "redis" not in name]
    return {pod["spec"]["containers"][0]["image"] for pod in pods}


def lock_pvcs(lab):
    return [name for name in lab.api.names("persistentvolumeclaims") if "lock" in name]


def forget_records(lab):
    """Make the PVCs look like those of an operator that did not record the image."""
    for name in lock_pvcs(lab):
        lab.api.get("persistentvolumeclaims", name)["metadata"]["annotations"].pop(NODE_IMAGE)


def unset_image(lab):
    lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].pop("image"))


@scenario
async def test_new_cluster_without_an_image__gets_the_operators_default_and_keeps_it():
    lab = await serving(image=None, default_image=OLD)
    assert images(lab) == {OLD}
    pods = lab.uids("pods")
    lab.process(replace(lab.settings, node_image=NEW))
    await lab.converge()
    assert (lab.uids("pods"), lab.event_messages("Upgrading")) == (pods, [])


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("replaced", [False, True], ids=["untouched", "replaced"])
@scenario
async def test_image_stored_by_an_earlier_crd__new_operator_restarts_nothing(replaced):
    lab = await serving(image=OLD)
    pods = lab.uids("pods")
    forget_records(lab)
    if replaced:  # `kubectl replace` drops the stored default before the new operator has started
        unset_image(lab)
    lab.process(replace(lab.settings, node_image=NEW))
    await lab.converge()
    assert (lab.uids("pods"), lab.event_messages("Upgrading")) == (pods, [])
    lab.api.remove("statefulsets", "demo-lock")
    await lab.converge()
    assert images(lab) == {OLD}


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_image_unset_during_an_upgrade__the_upgrade_finishes():
    lab = await serving(image=OLD, default_image="dss-node:0.6.0")
    lab.want(image=NEW)
    while not lab.api.evictions:
        await lab.run_rounds(1)
    unset_image(lab)
    await lab.converge()
    assert images(lab) == {NEW}


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("volumes_kept", "expected"), [(True, OLD), (False, NEW)])
@scenario
async def test_recreated_without_an_image__runs_the_image_of_its_volumes(volumes_kept, expected):
    lab = await serving(image=OLD, default_image=NEW)
    lab.recreate(image=None)
    for name in [] if volumes_kept else lab.api.names("persistentvolumeclaims"):
        lab.api.remove("persistentvolumeclaims", name)
    await lab.converge()
    assert images(lab) == {expected}


@scenario
async def test_default_image_that_never_started__is_replaced_by_a_corrected_default():
    lab = Lab(monitoring={"grafana": OFF, "prometheus": OFF})
    lab.process(replace(lab.settings, node_image=BROKEN))
    for _ in range(3):
        lab.api.run_sets(ready=lambda pod: False)
        await lab.reconcile()
    assert BROKEN in images(lab)
    assert lab.condition("Ready") == ("False", "Forming")
    lab.process(replace(lab.settings, node_image=NEW))
    await lab.reconcile()
    await lab.settle()
    assert images(lab) == {NEW}

"""With `spec.reclaim: Retain`, the generated Secrets outlive the DSSCluster like its PVCs."""

import pytest

from dss.deploy.kube.names import INSTANCE_LABEL
from helpers.in_process.operator import tls
from helpers.in_process.operator.changes import NEW, scenario, serving

TLS = {"image": NEW, "lock": {"replicas": 1}, "tls": {"enabled": True}}


def secrets(lab):
    return {name: lab.api.get("secrets", name)["data"] for name in lab.api.names("secrets")}


def metadata(lab):
    return [lab.api.get("secrets", name)["metadata"] for name in lab.api.names("secrets")]


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_cluster_recreated__keeps_its_secrets_and_ca():
    lab = await tls.serving(**TLS)
    before, bundle = secrets(lab), lab.bundle()
    assert {"demo-tokens", "demo-cluster", "demo-redis", "demo-ca-key"} <= before.keys()
    assert not any(INSTANCE_LABEL in meta["labels"] for meta in metadata(lab))
    lab.recreate(**TLS)
    lab.process()
    await lab.converge()
    assert (secrets(lab), lab.bundle()) == (before, bundle)
    assert lab.condition("Ready") == ("True", "Serving")
    assert lab.event_messages("SecretReplaced") == []


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_volumes_retained_without_the_secrets__each_replacement_is_reported():
    lab = await tls.serving(**TLS)
    for name in lab.api.names("secrets"):
        lab.api.remove("secrets", name)
    lab.recreate(**TLS)
    await lab.converge()
    replaced = {message.split()[1] for message in lab.event_messages("SecretReplaced")}
    assert replaced >= {"demo-tokens", "demo-cluster", "demo-redis", "demo-ca-key"}


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("first", "then"), [("Delete", "Retain"), ("Retain", "Delete")])
@scenario
async def test_policy_changed__the_last_one_applies_and_no_pod_restarts(first, then):
    lab = await serving(reclaim=first)
    before, pods = secrets(lab), lab.uids("pods")
    lab.want(reclaim=then)
    await lab.converge()
    assert (secrets(lab), lab.uids("pods")) == (before, pods)
    assert {INSTANCE_LABEL in meta["labels"] for meta in metadata(lab)} == {then == "Delete"}
    lab.api.remove("dssclusters", "demo")
    assert secrets(lab) == (before if then == "Retain" else {})


@scenario
async def test_owner_and_label_set_by_a_restore_tool__removed_too():
    lab = await serving(reclaim="Delete")
    key = ("secrets", "ns", "demo-tokens")
    lab.api.owners[key] = {"restore-tool": set().union(*lab.api.owners[key].values())}
    lab.want(reclaim="Retain")
    await lab.converge()
    lab.api.remove("dssclusters", "demo")
    assert INSTANCE_LABEL not in lab.api.get("secrets", "demo-tokens")["metadata"]["labels"]


@scenario
async def test_retained_secret_lost_its_label_while_no_operator_ran__keeps_its_values():
    lab = await serving()
    before = secrets(lab)
    lab.api.edit("secrets", "demo-tokens", lambda obj: obj["metadata"].pop("labels"))
    lab.process()
    await lab.converge()
    assert secrets(lab) == before
    assert lab.condition("Degraded") == ("False", "AsDeclared")


@scenario
async def test_unneeded_secret_of_a_user_with_the_label__is_not_pruned():
    lab = await serving()
    meta = {"name": "demo-grafana", "namespace": "ns", "labels": {"dss.io/cluster": "demo"}}
    lab.api.add("secrets", {"metadata": meta, "data": {}})
    await lab.converge()
    assert lab.api.has("secrets", "demo-grafana")

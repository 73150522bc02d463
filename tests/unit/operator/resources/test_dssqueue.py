"""DSSQueues: settings, adoption, drift, conflicts and deletion."""

import random

import pytest

from dss.server.core.queues.commands import Rate
from dss_operator.clients.node_client import NodeError
from helpers.in_process.operator.changes import OLD, scenario
from helpers.in_process.operator.reconciler import NS
from helpers.in_process.operator.resources import ResourcesLab, resources_lab
from helpers.marks import slow_after

QUEUES = "dssqueues"
LIMITED = {"rate": {"count": 600, "perMs": 60_000}}
RATE = Rate(600, 60_000)


def start_deletion(lab, name, namespace=NS):
    lab.set_metadata(QUEUES, name, namespace, deletionTimestamp="2026-01-01T00:00:00Z")


def finalizers(lab, name, namespace=NS):
    return lab.api.get(QUEUES, name, namespace)["metadata"].get("finalizers")


@scenario
async def test_existing_queue__is_adopted_kept_from_workers_and_released():
    lab = await resources_lab()
    lab.queues.patch("shop/mail", max_length=5, max_deliveries=50, ordered=True)
    lab.declare(QUEUES, "mail", queueName="shop/mail", settings=LIMITED)
    await lab.steps(1)
    assert "changed rate from null to" in lab.event_messages("Adopted")[0]
    assert lab.api.get(QUEUES, "mail")["status"]["limits"] == "600/60s"
    lab.queues.patch("shop/mail", rate=None, paused=True)
    await lab.steps(2, every_s=40)
    assert lab.api.get(QUEUES, "mail")["status"]["limits"] == "paused, 600/60s"
    writes = lab.queues.writes
    lab.api.forget_calls()
    await lab.steps(2, every_s=40)
    assert (lab.queues.writes, lab.api.writes, finalizers(lab, "mail")) == (writes, [], None)
    lab.api.remove(QUEUES, "mail")
    lab.process()
    await lab.steps(3)
    kept = lab.queues.settings("shop/mail")
    assert (kept.managed, kept.rate, kept.max_length) == (None, RATE, 5)
    assert (kept.paused, kept.max_deliveries, kept.ordered) == (True, 50, True)


@scenario
async def test_spec_edited__removed_settings_are_reset_and_immutable_ones_refused():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings=LIMITED | {"paused": True})
    await lab.steps(1)
    lab.change(QUEUES, "mail", settings={"ordered": True})
    await lab.steps(1)
    assert "ordered is false instead of true" in lab.ready(QUEUES, "mail").message
    lab.change(QUEUES, "mail", settings={})
    await lab.steps(1)
    assert (lab.queues.settings("mail").rate, lab.queues.settings("mail").paused) == (None, False)
    assert lab.event_messages("DriftCorrected") == []


@scenario
async def test_dead_letter_queue_missing__is_reported_until_it_exists_and_the_rest_applies():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings=LIMITED | {"ordered": True, "deadLetterQueue": "dead"})
    for count in (600, 5):
        lab.api.edit(
            QUEUES, "mail", lambda o, n=count: o["spec"]["settings"]["rate"].update(count=n)
        )
        await lab.steps(2, every_s=40)
        reason, message = lab.ready(QUEUES, "mail")
        assert (reason, "deadLetterQueue" in message) == ("Refused", True)
        assert (lab.queues.settings("mail").rate.count, lab.queues.settings("mail").ordered) == (
            count,
            True,
        )
        lab.declare(QUEUES, "dead", reclaim="Delete")
        await lab.steps(1)
        assert lab.ready(QUEUES, "mail").reason == "AsDeclared"
        start_deletion(lab, "dead")
        await lab.steps(2)
        assert "does not exist" in lab.ready(QUEUES, "mail").message
        lab.api.remove(QUEUES, "dead")


@scenario
async def test_cluster_created_again_between_polls__its_queues_are_not_ready():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail")
    await lab.steps(1)
    lab.recreate(image=OLD)
    await lab.reconcile()
    await lab.poll()
    assert lab.ready(QUEUES, "mail").reason == "Waiting"


def quota(**limits):
    return {"namespaces": [{"name": "team", "prefixes": ["team-"], **limits}]}


@pytest.mark.parametrize("seed", slow_after(2, range(12)))
@scenario
async def test_generated_edits__stay_within_the_quota_and_displace_no_ready_queue(seed):
    rng, lab = random.Random(seed), await resources_lab(auth=quota(maxQueues=3, maxBytes=100))
    names = [f"team-{letter}" for letter in "abcde"]

    def ready():
        declared = filter(lambda name: lab.api.has(QUEUES, name, "team"), names)
        return {name for name in declared if lab.ready(QUEUES, name, "team").reason == "AsDeclared"}

    for _ in range(25):
        name, before = rng.choice(names), ready()
        settings = rng.choice([{}, *({"maxBytes": size} for size in (10, 10, 30, 60, 101))])
        settings |= rng.choice(
            [{}, {}, {}, {"partitions": 2, "fair": True}, {"deadLetterQueue": "x"}]
        )
        if not lab.api.has(QUEUES, name, "team"):
            lab.declare(QUEUES, name, "team", settings=settings)
        elif rng.random() < 0.3:
            lab.api.remove(QUEUES, name, "team")
            if rng.random() < 0.7:  # Otherwise the queue is retained.
                lab.queues.machine.queues.pop(name, None)
        else:
            lab.change(QUEUES, name, "team", settings=settings)
        await lab.poll()
        await lab.poll()
        assert before - {name} <= ready()
        live = [entry.settings for entry in lab.queues.machine.queues.values()]
        sizes = [settings.max_bytes for settings in live]
        assert len(sizes) <= 3
        assert sum(sizes) <= 100
        for waiting in set(names) - set(lab.queues.machine.queues):
            if lab.api.has(QUEUES, waiting, "team"):
                wanted = lab.api.get(QUEUES, waiting, "team")["spec"]["settings"]
                size = wanted["maxBytes"] if wanted.keys() == {"maxBytes"} else 101
                assert len(sizes) == 3 or sum(sizes) + size > 100


@scenario
async def test_quota_set_and_removed__the_tokens_follow():
    lab = await resources_lab(auth=quota())
    lab.declare("dssusers", "app", "team")
    for limits in ({}, {"maxQueues": 1}, {}):
        lab.want(auth=quota(**limits))
        await lab.steps(4)
        assert lab.ready("dssusers", "app", "team").reason == "AsDeclared"
        assert ("declared_queues_only" in lab.nodes.mounted) == bool(limits)


@scenario
async def test_unlimited_queues_before_a_quota__can_be_adopted_and_leave_no_bytes_until_then():
    lab = await resources_lab(auth=quota(maxBytes=100))
    for name in ("team-a", "team-b"):
        lab.queues.patch(name)
    for name in ("team-new", "team-a", "team-b"):
        assert "team-new" not in lab.queues.machine.queues
        lab.declare(QUEUES, name, "team", settings={"maxBytes": 30})
        await lab.steps(2)
    assert lab.ready(QUEUES, "team-new", "team").reason == "AsDeclared"


@pytest.mark.parametrize("reclaim", ["Retain", "Delete"])
@scenario
async def test_poll_between_the_two_steps_of_a_rename__the_queue_is_handed_over(reclaim):
    lab = await resources_lab()
    lab.declare(QUEUES, "old", queueName="mail", reclaim=reclaim, settings={"paused": True})
    await lab.steps(1)
    incarnation = lab.queues.machine.queues["mail"].incarnation
    if reclaim == "Delete":
        start_deletion(lab, "old")
    else:
        lab.api.remove(QUEUES, "old")
    await lab.steps(1, every_s=5)
    lab.declare(QUEUES, "new", queueName="mail")
    await lab.steps(2)
    entry = lab.queues.machine.queues["mail"]
    assert (entry.incarnation, entry.settings.paused) == (incarnation, True)


@scenario
async def test_quota_lowered__the_newest_queue_is_refused_but_keeps_its_settings():
    lab = await resources_lab(image=OLD, auth=quota())
    lab.declare(QUEUES, "team-a", "team", settings={"maxBytes": 60})
    history = {"historyMs": 1_000, "historyMaxBytes": 30}
    lab.declare(QUEUES, "team-b", "team", settings={"maxBytes": 20} | history)
    await lab.steps(1)
    lab.want(auth=quota(maxBytes=100))
    await lab.steps(2)
    assert lab.ready(QUEUES, "team-a", "team").reason == "AsDeclared"
    assert "have 60, and this one declares 50" in lab.ready(QUEUES, "team-b", "team").message
    assert lab.queues.settings("team-b").managed


@scenario
async def test_two_resources__the_first_wins_and_only_the_last_deletes_the_queue():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings=LIMITED, reclaim="Delete")
    await lab.steps(1)
    lab.declare(QUEUES, "copy", queueName="mail", reclaim="Delete")
    await lab.steps(1)
    assert "DSSQueue ns/mail already manages" in lab.ready(QUEUES, "copy").message
    assert (lab.queues.settings("mail").rate, finalizers(lab, "copy")) == (RATE, None)
    start_deletion(lab, "mail")
    await lab.steps(1)
    assert (lab.queues.settings("mail").rate, finalizers(lab, "mail")) == (RATE, [])
    assert lab.ready(QUEUES, "copy").reason == "AsDeclared"
    lab.api.remove(QUEUES, "mail")
    start_deletion(lab, "copy")
    await lab.steps(2)
    assert (lab.queues.machine.queues, finalizers(lab, "copy")) == ({}, [])


@pytest.mark.parametrize("remedy", ["retain", "delete the cluster"])
@scenario
async def test_deletion_during_an_outage__waits_only_while_it_can_succeed(remedy):
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", reclaim="Delete")
    await lab.steps(1)
    lab.queues.is_down = True
    start_deletion(lab, "mail")
    await lab.steps(1)
    assert "set spec.reclaim to Retain" in lab.ready(QUEUES, "mail").message
    assert finalizers(lab, "mail")
    if remedy == "retain":
        lab.change(QUEUES, "mail", reclaim="Retain")
    else:
        lab.api.remove("dssclusters", "demo")
        await lab.reconcile()
    await lab.poll()
    assert finalizers(lab, "mail") == []


@scenario
async def test_other_namespace__reaches_only_its_prefixes_while_it_is_admitted():
    lab = await resources_lab(auth={"namespaces": [{"name": "team", "prefixes": ["team-"]}]})
    lab.declare(QUEUES, "mail", "team")
    lab.declare(QUEUES, "team-a", "stranger")
    lab.declare(QUEUES, "team-a", "team", reclaim="Delete")
    lab.declare(QUEUES, "team-b", "team", settings={"deadLetterQueue": "mail"})
    await lab.steps(1)
    assert (list(lab.queues.machine.queues), lab.api.reasons().count("Forbidden")) == (
        ["team-a"],
        3,
    )
    lab.want(auth={})
    await lab.steps(1)
    start_deletion(lab, "team-a", "team")
    await lab.steps(2)
    assert (lab.queues.settings("team-a").managed, finalizers(lab, "team-a", "team")) == (None, [])


@scenario
async def test_queue_and_user_applied_together__the_secret_waits_for_the_queue():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings={"ordered": True})
    lab.declare("dssusers", "shop")
    for lab.queues.is_down in (True, False):
        await lab.steps()
        assert lab.api.has("secrets", "shop") != lab.queues.is_down


@scenario
async def test_one_queue_is_unavailable__the_others_are_applied():
    lab = await resources_lab()

    async def change(method, host, path, *more):
        if path.endswith("/broken"):
            raise NodeError("answered 503", status=503)
        return await lab.queues(method, host, path, *more)

    lab.nodes.change, names = change, ("broken", "mail")
    for name in names:
        lab.declare(QUEUES, name)
    await lab.steps(1)
    assert [lab.ready(QUEUES, name).reason for name in names] == ["Waiting", "AsDeclared"]


async def without_finalizer(**settings):
    """Return a lab whose operator would not survive the deletion of the queue's namespace."""
    lab = ResourcesLab()
    lab.restart_with(**settings or {"watch_namespaces": (NS,)})
    await lab.converge()
    lab.declare(QUEUES, "mail", reclaim="Delete")
    await lab.steps(3)
    assert lab.ready(QUEUES, "mail").reason == "AsDeclared"
    assert not finalizers(lab, "mail")
    return lab


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("settings", [{"watch_namespaces": (NS,)}, {"pod_namespace": NS}])
@scenario
async def test_no_finalizer__the_queue_is_deleted_once_despite_outages(settings):
    lab = await without_finalizer(**settings)
    lab.api.remove(QUEUES, "mail")
    for status, lab.queues.is_down in ((503, False), (None, True), (None, False)):
        assert lab.queues.settings("mail").managed
        lab.api.fault_by = lambda call, status=status: status if call.verb == "watch" else None
        await lab.steps(2)
    assert lab.queues.machine.queues == {}
    lab.queues.patch("mail")
    await lab.steps(2, every_s=40)
    assert "mail" in lab.queues.machine.queues


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    "doubt", ["retain", "recreated", "events expired", "forbidden", "restart", "released", "late"]
)
@scenario
async def test_no_finalizer__the_queue_is_kept_if_the_deletion_is_in_doubt(doubt):
    lab = await without_finalizer()
    lab.queues.patch("mail", max_deliveries=7)
    if doubt == "retain":
        lab.change(QUEUES, "mail", reclaim="Retain")
    lab.api.remove(QUEUES, "mail")
    match doubt:
        case "recreated":
            lab.declare(QUEUES, "mail")
        case "events expired":
            lab.api.log.clear()
        case "forbidden":
            lab.api.fault_by = lambda call: 403 if call.verb == "watch" else None
        case "restart":
            lab.process()
        case "released":
            lab.queues.patch("mail", managed=None)
        case "late":
            lab.queues.is_down = True
            await lab.steps(1, every_s=4_000)
            lab.queues.is_down = False
    await lab.steps(3)
    kept = lab.queues.settings("mail")
    assert (kept.max_deliveries, bool(kept.managed)) == (7, doubt == "recreated")
    assert "Conflict" not in lab.api.reasons()


@scenario
async def test_mistakes__are_reported_with_the_resources_field_names():
    lab = await resources_lab()

    async def change(method, *more):
        if method == "PATCH":
            raise NodeError("answered 400", "field 'dead_letter_queue': a loop", status=400)
        return await lab.queues(method, *more)

    lab.nodes.change = change
    lab.declare(QUEUES, "loop", settings={"deadLetterQueue": "loop"})
    lab.declare(QUEUES, "mail", "team", clusterNamespace="")
    await lab.steps(1)
    assert lab.ready(QUEUES, "loop").message.startswith("spec.settings.deadLetterQueue: ")
    assert "spec.clusterNamespace" in lab.ready(QUEUES, "mail", "team").message


@scenario
async def test_nodes_without_histories__are_sent_no_setting_that_they_would_refuse():
    lab = await resources_lab()
    bodies = []

    async def change(method, host, path, token, body=None):
        bodies.append(body)
        return await lab.queues(method, host, path, token, body)

    lab.nodes.change = change
    lab.declare(QUEUES, "mail", settings=LIMITED)
    await lab.steps(1)
    assert (lab.queues.settings("mail").rate, "history" in str(bodies)) == (RATE, False)

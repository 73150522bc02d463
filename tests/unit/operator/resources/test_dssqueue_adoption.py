"""A DSSQueue resets only the settings that it has declared itself."""

import pytest
from msgspec.structs import replace

from dss.deploy.queue_defaults import QUEUE_DEFAULTS
from dss_operator.clients.node_client import NodeError
from helpers.in_process.operator.changes import scenario
from helpers.in_process.operator.resources import resources_lab
from tools.generate.crd.resources import render_queue_crd

QUEUES = "dssqueues"
EVERY_SETTING = {
    "visibility_ms": 1_000, "max_deliveries": 3, "max_length": 5, "max_dead_letters": 6,
    "dead_letter_queue": "dead", "ordered": False, "dedup_window_ms": 7_000, "paused": True,
    "expires_ms": 800_000, "max_bytes": 9_000, "partitions": 1, "max_in_flight": 2,
    "rate": {"count": 10}, "fair": True, "key_max_in_flight": 1, "key_rate": {"count": 4},
    "history_ms": 60_000, "history_max_bytes": 2**20,
}  # fmt: skip


def test_crd__stores_no_default_that_would_count_as_declared():
    schema = render_queue_crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    settings = schema["properties"]["spec"]["properties"]["settings"]
    assert settings["default"] == {}
    assert [name for name, field in settings["properties"].items() if "default" in field] == []


@scenario
async def test_resource_without_settings__adopts_a_queue_and_changes_none():
    assert EVERY_SETTING.keys() == QUEUE_DEFAULTS.keys() - {"managed"}
    lab = await resources_lab()
    lab.queues.patch("dead")
    lab.queues.patch("mail", **EVERY_SETTING)
    before = lab.queues.settings("mail")
    lab.declare(QUEUES, "mail")
    await lab.steps(3, every_s=40)
    assert lab.ready(QUEUES, "mail").reason == "AsDeclared"
    assert replace(lab.queues.settings("mail"), managed=None) == before


@scenario
async def test_declared_setting_removed__is_reset_once_and_no_other():
    lab = await resources_lab()
    lab.queues.patch("mail", max_bytes=9_000)
    lab.declare(QUEUES, "mail", settings={"maxLength": 5, "visibilityMs": 1_000})
    await lab.steps(1)
    lab.change(QUEUES, "mail", settings={"visibilityMs": 1_000})
    lab.process()
    await lab.steps(2)
    found = lab.queues.settings("mail")
    assert (found.max_length, found.visibility_ms, found.max_bytes) == (10**7, 1_000, 9_000)
    lab.queues.patch("mail", max_length=6)
    await lab.steps(2, every_s=40)
    assert lab.queues.settings("mail").max_length == 6


@scenario
async def test_setting_removed_before_the_first_reconcile_after_an_upgrade__is_reset():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings={"maxBytes": 9_000, "historyMs": 60_000})
    await lab.steps(1)
    # Release 0.4.0 managed the undeclared settings too, and had no record in the status.
    managed = {"by": "DSSQueue ns/mail", "settings": ["max_length", "max_bytes", "history_ms"]}
    lab.queues.patch("mail", managed=managed | {"enforced": True})
    del lab.api.get(QUEUES, "mail")["status"]["declaredSettings"]
    lab.change(QUEUES, "mail", settings={"historyMs": 60_000})
    await lab.steps(2)
    found = lab.queues.settings("mail")
    assert (found.max_bytes, found.history_ms) == (None, 60_000)
    assert found.managed.settings == ("history_ms",)


@scenario
async def test_resource_recreated_without_a_setting__keeps_it():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings={"historyMs": 60_000})
    await lab.steps(1)
    lab.api.remove(QUEUES, "mail")
    lab.declare(QUEUES, "mail")
    await lab.steps(3)
    assert lab.queues.settings("mail").history_ms == 60_000


@scenario
async def test_partitions_conflict_with_an_undeclared_limit__it_stays_and_the_rest_applies():
    lab = await resources_lab()
    lab.queues.patch("mail", max_in_flight=2)
    lab.declare(QUEUES, "mail", settings={"partitions": 3, "maxLength": 5})
    await lab.steps(2)
    reason, message = lab.ready(QUEUES, "mail")
    assert (reason, "does not declare (maxInFlight)" in message) == ("Refused", True)
    found = lab.queues.settings("mail")
    assert (found.max_in_flight, found.max_length) == (2, 5)


@scenario
async def test_several_partitions_declared__a_workers_limit_is_ignored_instead_of_refused():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings={"partitions": 3})
    await lab.steps(1)
    lab.queues.patch("mail", max_in_flight=2)
    assert lab.queues.settings("mail").max_in_flight is None


@scenario
async def test_reset_refused_at_first__is_retried():
    lab = await resources_lab()
    lab.declare(QUEUES, "mail", settings={"maxInFlight": 2})
    await lab.steps(1)
    patch = lab.queues.patch

    def refuse(name, **fields):
        if "max_in_flight" in fields:
            raise NodeError("answered 409", "not now", status=409)
        patch(name, **fields)

    lab.queues.patch = refuse
    lab.change(QUEUES, "mail", settings={})
    await lab.steps(2, every_s=40)
    assert lab.ready(QUEUES, "mail").reason == "Refused"
    lab.queues.patch = patch
    await lab.steps(2, every_s=40)
    assert lab.queues.settings("mail").max_in_flight is None


@pytest.mark.parametrize(("quota", "reason"), [(2**21, "AsDeclared"), (2**20, "Forbidden")])
@scenario
async def test_quota__counts_an_undeclared_history_and_keeps_workers_from_raising_it(quota, reason):
    team = {"name": "team", "prefixes": ["team-"], "maxBytes": quota}
    lab = await resources_lab(auth={"namespaces": [team]})
    lab.queues.patch("team-a", history_ms=60_000, history_max_bytes=2**20)
    lab.declare(QUEUES, "team-a", "team", settings={"maxBytes": 10})
    await lab.steps(3, every_s=40)
    assert lab.ready(QUEUES, "team-a", "team").reason == reason
    if reason == "AsDeclared":
        lab.queues.patch("team-a", history_max_bytes=2**30)
    found = lab.queues.settings("team-a")
    assert (found.history_ms, found.history_max_bytes) == (60_000, 2**20)

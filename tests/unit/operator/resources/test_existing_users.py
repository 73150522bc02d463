"""A restored or recreated cluster accepts the tokens of existing DSSUsers from the start."""

import pytest

from dss.deploy.kube.secrets import sha256_of
from dss.server.config.scopes import Rule
from dss.server.config.tokens import parse_tokens
from dss_operator.plan.plan import decoded_secret, encoded_secret
from helpers.in_process.operator.changes import OLD, scenario
from helpers.in_process.operator.reconciler import NS
from helpers.in_process.operator.resources import ResourcesLab, resources_lab

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

USERS = "dssusers"
TEAM = {"namespaces": [{"name": "team", "prefixes": ["team/"]}]}
SAME = {"image": OLD, "lock": {"replicas": 1}, "cache": {"replicas": 1}}
RESTORE = {"restoreFrom": {"s3": {"bucket": "bucket"}, "path": "made"}}
SHOP = [{"actions": ["queue.*"], "prefixes": ["shop/"]}]
both_policies = pytest.mark.parametrize("reclaim", ["Retain", "Delete"])


def listed(lab):
    """Return the entries that a starting node would load, by hash."""
    tokens, faults = parse_tokens(
        decoded_secret(lab.api.get("secrets", "demo-auth"))["tokens.json"]
    )
    assert faults == []
    return {token.sha256: token for token in tokens}


async def with_users(reclaim):
    lab = await resources_lab(auth=TEAM, reclaim=reclaim)
    lab.declare(USERS, "plain")
    lab.declare(USERS, "shop", allow=SHOP)
    lab.declare(USERS, "app", "team")
    await lab.steps()
    return lab, [lab.token("plain"), lab.token("shop"), lab.token("app", "team")]


async def assert_always_listed(lab, tokens):
    """Check each token list from the first one until all nodes have long been ready."""
    lab.nodes.silent.add("queue-3")  # the cluster becomes ready before all its nodes are
    for number in range(10):
        await lab.steps(1)
        assert listed(lab).keys() >= set(map(sha256_of, tokens)), number
        if number == 5:
            assert lab.condition("Ready") == ("True", "Serving")
            lab.nodes.silent.clear()


@both_policies
@pytest.mark.parametrize("restore", [{}, RESTORE])
@pytest.mark.parametrize("restarts", [False, True])
@scenario
async def test_cluster_created_again__every_token_list_has_the_tokens(reclaim, restore, restarts):
    lab, tokens = await with_users(reclaim)
    lab.recreate(auth=TEAM, **SAME, **restore)
    if restarts:
        lab.process()
    await assert_always_listed(lab, tokens)
    assert [lab.token("plain"), lab.token("shop"), lab.token("app", "team")] == tokens
    assert listed(lab)[sha256_of(tokens[1])].allow == (Rule(("queue.*",), ("shop/",)),)


@scenario
async def test_status_lost_while_a_node_is_down__no_token_is_withdrawn():
    lab, tokens = await with_users("Retain")
    del lab.resource["status"]
    lab.process()
    await assert_always_listed(lab, tokens)


@both_policies
@scenario
async def test_more_than_a_hundred_users__all_stay(reclaim):
    lab = await resources_lab(reclaim=reclaim)
    names = [f"app-{number}" for number in range(110)]
    for name in names:
        lab.declare(USERS, name)
    await lab.steps()
    tokens = list(map(lab.token, names))
    lab.recreate(**SAME)
    await assert_always_listed(lab, tokens)


@both_policies
@scenario
async def test_rights_withdrawn_while_the_cluster_was_gone__are_not_restored(reclaim):
    lab, tokens = await with_users(reclaim)
    lab.api.remove(USERS, "plain")
    lab.recreate(**SAME)  # which no longer admits the team
    await lab.reconcile()
    assert [sha256_of(token) in listed(lab) for token in tokens] == [False, True, False]


@scenario
async def test_revocation_requested_while_the_cluster_was_gone__the_token_is_not_restored():
    lab, tokens = await with_users("Delete")
    lab.change(USERS, "shop", rotation={"overlapSeconds": 0})
    lab.rotate("shop")
    lab.recreate(auth=TEAM, **SAME)
    await lab.reconcile()
    assert [sha256_of(token) in listed(lab) for token in tokens] == [True, False, True]


@scenario
async def test_user_restored_after_its_cluster__is_admitted_before_the_cluster_is_ready():
    lab, token = ResourcesLab(), "t" * 40
    await lab.reconcile()
    meta = {"name": "shop", "namespace": NS, "annotations": {"dss.io/user": "shop"}}
    lab.api.add("secrets", encoded_secret({"metadata": meta, "stringData": {"DSS_TOKEN": token}}))
    lab.declare(USERS, "shop", allow=SHOP)
    await lab.reconcile()
    assert (lab.condition("Ready"), sha256_of(token) in listed(lab)) == (("False", "Forming"), True)


@scenario
async def test_users_cannot_be_listed_for_a_moment__no_node_starts_without_their_tokens():
    lab, tokens = await with_users("Delete")
    lab.recreate(auth=TEAM, **SAME)
    lab.api.fault_by = lambda call: 503 if call.plural == USERS else None
    await lab.reconcile()
    assert lab.api.names("statefulsets") == []
    lab.api.fault_by = lambda call: None
    await assert_always_listed(lab, tokens)


@scenario
async def test_restore__scoped_tokens_of_token_secrets_are_in_the_first_list():
    token = "t" * 40
    lab = ResourcesLab(auth={"tokenSecrets": [{"name": "own", "allow": SHOP}]}, **RESTORE)
    meta = {"name": "own", "namespace": NS}
    lab.api.add("secrets", encoded_secret({"metadata": meta, "stringData": {"shop": token}}))
    await assert_always_listed(lab, [token])

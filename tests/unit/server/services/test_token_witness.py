"""Fencing tokens reach the backing store, and a starting node waits for the store's record."""

import asyncio
from types import SimpleNamespace

import pytest

from dss.base.ids import LOCK_GROUP
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.services.rollback.check import RollbackCheck
from dss.server.services.rollback.witness import Witness
from dss.server.transport.ports import Lineage, Peer
from helpers.fakes.transport import FakeTransport
from helpers.in_process.installations import make_installation
from helpers.waiting import run, until

ID = "5f3a9c0e7b21d846"


def connect(folder):
    """Return a lock node and a cache node that are connected, and have no installation id."""
    nodes = {}
    for role in ("lock", "cache"):
        (folder / role).mkdir()
        config = NodeConfig(
            node_id=role, role=role, data_dir=str(folder / role), raft_peers=(),
            cache_peers=(NodeSpec("cache", "127.0.0.1", 1, 2),),
        )  # fmt: skip
        me = Peer(role, "disk", "boot", role=role, lineage=Lineage(is_witness=True))
        transport = FakeTransport(me, lambda name: nodes[name].transport)
        transport.links = lambda role=role: nodes.keys() - {role}
        installation = make_installation(config, "disk", transport)
        witness = Witness(config, installation, transport)
        nodes[role] = SimpleNamespace(transport=transport, own=installation, witness=witness)
    return nodes["lock"], nodes["cache"]


@pytest.mark.parametrize("is_owner_known_first", [False, True])
def test_token_is_announced_before_the_cache_knows_its_id__it_arrives_later(
    tmp_path, is_owner_known_first
):
    async def scenario():
        lock, cache = connect(tmp_path)
        cache.witness.report_store(ID if is_owner_known_first else "", {})
        await until(lambda: lock.witness.is_settled)
        await asyncio.sleep(0)
        lock.own.adopt(ID)
        assert lock.witness.announce({LOCK_GROUP: 1})
        await asyncio.sleep(0)
        assert cache.own.tokens == {}
        cache.own.adopt(ID)
        cache.witness.report_store(ID, {})
        await until(lambda: cache.own.tokens == {LOCK_GROUP: 1})

    run(scenario())


def test_starting_node__grants_nothing_until_a_cache_node_has_read_the_store(tmp_path):
    async def scenario():
        lock, cache = connect(tmp_path)
        groups = SimpleNamespace(node_id="lock", joined_groups=list, recovered_groups=list)
        check = RollbackCheck(groups, lock.witness, lock.own, ())
        cache.witness.report_store(ID, None)
        await until(lambda: lock.witness.store_owners)
        lock.own.adopt(ID)
        assert "waiting for another node" in check.refusal(LOCK_GROUP).message
        cache.witness.report_store(ID, {})
        await until(lambda: check.refusal(LOCK_GROUP) is None)

    run(scenario())

"""A store is used by the installation that has marked it, and by no other."""

import random
from contextlib import ExitStack

import pytest

from dss.server.backing_store import open_store
from dss.server.backing_store.ports import Stored, StoreUnavailable
from dss.server.backing_store.tenancy import EMPTY, UNMARKED, Tenancy, parse_mark
from dss.server.core.metadata.commands import InstallationId
from helpers.processes.backing_stores import redis_server
from helpers.waiting import run

LIVE, DRILL = InstallationId("aaaa"), InstallationId("bbbb", is_restored=True)


def new_node():
    tenancy = Tenancy()
    tenancy.hints = ()
    return tenancy


def verify(tenancy, mark):
    """Return the store's next mark, and whether the node may use the store."""
    mark = tenancy.wanted(mark)
    is_usable = not tenancy.check(mark)
    return UNMARKED if is_usable and mark == EMPTY else mark, is_usable


@pytest.mark.parametrize(("own", "first"), [(LIVE, EMPTY), (LIVE, UNMARKED), (DRILL, EMPTY)])
def test_nodes_learn_their_id_in_any_order__none_loses_the_store_and_all_get_it(own, first):
    for seed in range(200):
        rng, mark, nodes = random.Random(seed), first, [new_node() for _ in range(3)]
        for _ in range(20):
            node = rng.choice(nodes)
            if rng.random() < 0.3:
                node.set_own(rng.choice([own, InstallationId("", own.is_restored)]))
            elif rng.random() < 0.1:
                nodes[nodes.index(node)] = new_node()
            else:
                mark, _ = verify(node, mark)
            assert not node.losses, seed
        for node in nodes:
            node.set_own(own)
            assert verify(node, mark) == (own.id, True), seed


@pytest.mark.parametrize("mark", [UNMARKED, LIVE.id])
def test_restored_cluster__never_uses_or_marks_a_store_with_data(mark):
    node = new_node()
    assert verify(node, mark) == (mark, False)
    node.hints = (mark,)  # as with the old cluster's cache directory
    for report in (InstallationId("", is_restored=True), DRILL):
        node.set_own(report)
        assert verify(node, mark) == (mark, False)


def test_lock_nodes_are_down__the_saved_id_serves_until_they_contradict_it():
    node = new_node()
    node.hints = (LIVE.id,)
    assert verify(node, LIVE.id) == verify(node, UNMARKED) == (LIVE.id, True)  # then a flush
    node.set_own(DRILL)
    assert (node.losses, verify(node, LIVE.id)) == (1, (LIVE.id, False))


def test_adoption_without_lock_nodes__the_store_keeps_its_id():
    node = new_node()
    node.adopted = LIVE.id
    assert verify(node, LIVE.id) == verify(node, LIVE.id) == (LIVE.id, True)


def test_mark_with_shell_syntax__never_reaches_the_advice():
    assert parse_mark("a; rm", is_used=True) == "unknown"


@pytest.mark.parametrize("kind", ["redis", "sqlite"])
def test_second_installation__is_refused_until_it_adopts_the_store(tmp_path, kind):
    async def scenario(url):
        live, drill = stores = [open_store(url, "test") for _ in range(2)]
        for store, own in zip(stores, (LIVE, DRILL), strict=True):
            store.tenancy.set_own(own)
            await store.start()
        try:
            value = Stored(b"ann", (await live.acquire_slots("live", 1, [0]))[0] + 1, "", 0)
            with pytest.raises(StoreUnavailable, match=r"aaaa.*bbbb.*dss store adopt aaaa"):
                await drill.acquire_slots("drill", 1, [0])
            await live.write(0, "session", value)
            drill.tenancy.adopted = LIVE.id
            await drill.acquire_slots("drill", 1, [0])
            with pytest.raises(StoreUnavailable, match="belongs to installation bbbb"):
                await live.acquire_slots("live", 1, [0])
            assert (await drill.read(0, "session"), live.tenancy.losses) == (value, 1)
            live.tenancy.adopted = DRILL.id  # The adoption was a mistake.
            await live.acquire_slots("live", 1, [0])
            for _ in range(2):
                with pytest.raises(StoreUnavailable, match="belongs to installation aaaa"):
                    await drill.acquire_slots("drill", 1, [0])
        finally:
            for store in stores:
                await store.stop()

    with ExitStack() as stack:
        port = kind == "redis" and stack.enter_context(redis_server(tmp_path))
        run(scenario(f"redis://127.0.0.1:{port}/0" if port else f"sqlite://{tmp_path}/memory.db"))

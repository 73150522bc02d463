"""Random runs of the simulated cache (cache_world.py), and the checks of their histories."""

from functools import partial

from cache_world import SimNode, World, linearizable

from dss.server.core.mesi import effects as fx


def simulate(seed: int, forgets: float = 0, stops: float = 0, loads: bool = False) -> World:
    """Run 150 random operations with faults, let the cluster settle, and return the world.

    Args:
        forgets: the probability of a data loss in the backing store after each operation.
        stops: the probability of a graceful shutdown after each operation.
        loads: if True, half of the operations cache a database row or increment a counter.
    """
    world = World(seed, mixed_leases=stops > 0 and seed % 4 == 1, loads=loads)
    world.run_until(world.now + 500)
    faulty = world.random.random() < 0.7
    for _ in range(150):
        world.operate(world.random.choice(list(world.nodes.values())))
        if faulty and world.random.random() < 0.03:
            world.disturb()
        if stops and world.random.random() < stops:
            world.stop_one()
        if forgets and world.random.random() < 0.1:
            world.copies.append(world.memory.copy())
        if world.random.random() < forgets:
            world.forget()
        world.run_until(world.now + world.random.choice([0, 1, 3, 10, 40]))
    world.memory_faults = 0
    world.run_until(world.now + 12_000)
    return world


def judge(world: World) -> None:
    """Assert that the run's history is linearizable and that all requests finished.

    Also assert that no running node has stopped serving the keys that it owns.
    """
    for key in world.keys:
        history = [op for op in world.history if op.key == key]
        assert linearizable(history), f"{key}: not linearizable"
    if world.loaders is not None:
        world.loaders.judge()
    for node in world.nodes.values():
        assert not node.pending_ops, "an operation never ended"
        assert not node.callbacks, "a loader never got a result"
        assert node.core is None or not node.core.directory.withdrawal_reason, "a home withdrew"


def settle(world: World) -> None:
    """Run without new faults until every node can read every key, or raise AssertionError."""
    world.memory_faults = 0
    nodes = world.nodes.values()
    unread = {(node.name, key): "no result" for node in nodes for key in world.keys}

    def done(name: str, key: str, result: fx.CacheResult) -> None:
        if result.status in (200, 404):
            del unread[name, key]
        else:
            unread[name, key] = result.message

    for _ in range(60):
        world.run_until(world.now + 500)
        if world.cut or not all(map(is_idle, nodes)):
            continue
        if not unread:
            return
        for name, key in list(unread):
            if world.nodes[name].takes_requests():
                world.nodes[name].request(partial(fx.Read, key=key), partial(done, name, key))
    raise AssertionError(f"keys stay unreadable: {unread}")


def is_idle(node: SimNode) -> bool:
    return node.takes_requests() and not (node.is_severed() or node.callbacks or node.pending_ops)

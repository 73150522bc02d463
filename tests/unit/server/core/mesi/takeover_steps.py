"""Helpers that drive I/O-free `CacheNode` state machines through a failover, event by event."""

from typing import Any

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.node import CacheNode

SUCCESSOR = "b/b1/1/a1/1000"
"""The name under which node `b` first takes over from `a`."""


def node(name: str, *peers: str, lease_ms: int = 1_000) -> CacheNode:
    """Return a started cache node that is linked to `peers`. All keys are assigned to node `a`."""
    made = CacheNode(
        name,
        f"{name}1",
        home_of=lambda key: "a",
        slot_of=lambda key: 0,
        lease_ms=lease_ms,
        capacity_bytes=10_000,
        started_ms=0,
        peers=peers,
        takeover_enabled=True,
    )
    made.step([fx.SlotsAcquired({0: 41} if name == "a" else {})], 2_000)
    made.step([fx.LinkUp(peer, f"{peer}1") for peer in peers], 2_000)
    made.step([received(peer, ms.Hello(1, made.boot, 1_000)) for peer in peers], 2_000)
    return made


def tick(at: CacheNode, now_ms: int) -> list[fx.Effect]:
    """Run a node's timers, while all its peers except `a` are responsive."""
    news = (ms.OwnershipCheck(1, "", now_ms), ms.OwnershipAck(1, at.boot, now_ms))
    events = [received(peer, one) for peer in at.peers.processes if peer != "a" for one in news]
    return at.step([*events, fx.Tick()], now_ms)


def sent(effects: list[fx.Effect], kind: type) -> list[Any]:
    messages = [effect.message for effect in effects if isinstance(effect, fx.Send)]
    return [message for message in messages if type(message) is kind]


def received(peer: str, message: Any) -> fx.Receive:
    return fx.Receive(peer, f"{peer}1", message)


def take_over(
    successor: CacheNode, numbers: list[int], owner: str = "a/a1"
) -> tuple[int, list[fx.Effect]]:
    """Disconnect node `a` at 5,000 ms, and run `successor` until it starts to take over a's keys.

    `successor` polls the backing store for the heartbeat counter of `a`. Each poll returns the next
    of `numbers`. Return (time, effects) of the step that starts the takeover, or (0, []) if
    `numbers` runs out first.
    """
    now_ms = 5_000
    successor.step([fx.LinkDown("a")], now_ms)
    for number in numbers:
        while fx.ProbeSlot("a", now_ms) not in tick(successor, now_ms):
            now_ms += 10
        takeover_effects = successor.step([fx.ProbeResult("a", owner, number, now_ms)], now_ms)
        if fx.TakeOverSlots in map(type, takeover_effects):
            return now_ms, takeover_effects
    return 0, []

"""Whose messages a receive takes first: this node's partitions in turn, unless others come before.

A node knows by its replicas what waits in the partitions that others lead, as of a moment ago.
"""

from __future__ import annotations

from random import choice, random
from typing import Final

from dss.services.queues.partitions import Partitions

OTHERS_EVERY: Final = 64
"""One receive in so many begins at another node that has messages: where more come than are
handled, a node's own ones would else hold the others' up for ever."""
FULLER_BY: Final = 2
"""So many times as much must another node have: asking it costs a way there and back."""
OWN_EVERY: Final = 8
"""One receive in so many begins here all the same: a few must not wait for another's backlog."""


class Turns:
    """See the module."""

    def __init__(self, partitions: Partitions) -> None:
        self._partitions = partitions
        self._turn = 0
        self._receives = 0

    def here(self, queue: str) -> list[int]:
        """The partitions that this node leads: another one first each time, but that with the most
        urgent message before all."""
        led = self._partitions.led
        if not led:
            return []
        self._turn = (self._turn + 1) % len(led)
        order = led[self._turn :] + led[: self._turn]
        if queue in self._partitions.prioritized:
            machines = self._partitions.machines
            order.sort(key=lambda partition: -machines[partition].urgency(queue))
        return order

    def elsewhere(self, queue: str) -> str | None:
        """The node to ask before this one's own partitions, if there is one."""
        prioritized = queue in self._partitions.prioritized
        due = random() * OTHERS_EVERY < 1.0  # noqa: S311 - a turn, no secret
        if not (due or prioritized):
            return None
        machines = self._partitions.machines
        urgency = {p: one.urgency(queue) for p, one in machines.items() if one.ready(queue)}
        here = max((urgency.pop(partition, -1) for partition in self._partitions.led), default=-1)
        most = max(urgency.values(), default=-1)
        if (prioritized and most > here) or (due and most == here >= 0):
            best = [partition for partition, one in urgency.items() if one == most]
            return self._partitions.leader(choice(best))  # noqa: S311
        return None

    def fullest(self, queue: str, wanted: int) -> str | None:
        """The node that has far more for a receive of `wanted` than this one, if there is one.

        A receive costs a write of the log however little it finds. Keys spread their messages over
        all nodes: who took each few that have come here would leave the others' many waiting.
        """
        if wanted < FULLER_BY or queue in self._partitions.prioritized:
            return None
        self._receives += 1
        if self._receives % OWN_EVERY == 0:
            return None
        led, here = self._partitions.led, 0
        others: dict[str | None, int] = {}
        for partition, machine in self._partitions.machines.items():
            if ready := machine.ready(queue):
                if partition in led:
                    here += ready
                else:
                    node = self._partitions.leader(partition)
                    others[node] = others.get(node, 0) + ready
        others.pop(None, None)
        node = max(others, key=others.__getitem__, default=None)
        return node if here and min(wanted, others.get(node, 0)) >= FULLER_BY * here else None

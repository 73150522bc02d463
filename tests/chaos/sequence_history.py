"""What the clients saw during a fault sequence, and the checks of its safety."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations
from typing import NamedTuple

from chaos_history import History, is_key_linearizable


class Hold(NamedTuple):
    """One grant of an exclusive lock."""

    token: int
    lock: str
    requested_s: float
    granted_s: float
    ended_s: float
    """When the release began, or the client could no longer rely on the lock if that was sooner."""


class Histories:
    def __init__(self) -> None:
        self.holds: list[Hold] = []
        self.cache = History()
        self.sent: dict[str, set[str]] = defaultdict(set)
        """The bodies of each queue's confirmed sends."""
        self.received_s: dict[str, float] = {}
        """By body, the start of the last receive that returned the message."""
        self.acked_s: dict[str, float] = {}
        """By body, when the message's first ack was confirmed."""

    def undelivered(self, queue: str) -> set[str]:
        return self.sent[queue] - self.received_s.keys()

    def violations(self) -> Iterator[str]:
        for first, second in combinations(sorted(self.holds), 2):
            if first.token == second.token or second.granted_s < first.requested_s:
                yield f"the fencing tokens do not increase: {first}, {second}"
            elif first.lock == second.lock and second.granted_s < first.ended_s:
                yield f"a lock had two holders: {first}, {second}"
        for body, acked_s in self.acked_s.items():
            if self.received_s[body] > acked_s:
                yield f"message {body} was delivered after its ack"
        for key, operations in self.cache.operations.items():
            if not is_key_linearizable(operations):
                yield f"{key} is not linearizable: {operations}"

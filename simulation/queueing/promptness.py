"""Checks that every replica announces what its queues can deliver, without polling.

The queue service proposes a receive only while `ready` is positive, and a waiting consumer sleeps
until `take_ready` names its queue. A token counts only once a log entry records its time, which
`next_due_ms` requests. A mistake in these stalls consumers, although every result is correct.
"""

import math
from typing import Final, NamedTuple

from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.records import key_hash
from simulation.queueing.model import PartitionModel
from simulation.queueing.queue_model import QueueModel

ENTRIES_PER_TOKEN: Final = 2
"""A token that is taken may cause a log entry for the next token, and one for the full bucket."""
ENTRIES_PER_BUCKET: Final = 3
"""How many such entries a bucket may cause after its last delivery or change of rate."""


class _Expected(NamedTuple):
    """What each replica must report after one log entry."""

    ready: set[str]
    woken: set[str]
    token_ms: float


class Promptness:
    """Compares the replicas of a partition with the reference model after each log entry."""

    def __init__(self, model: PartitionModel) -> None:
        self.model = model
        self._expected: dict[int, _Expected] = {}
        self._ready: set[str] = set()
        self._refill_ms = math.inf
        """When the state machine has requested a log entry that no message or dedup id needs."""
        self._entries_left = self._earned = self._buckets = 0

    def check(self, index: int, machine: QueueMachine) -> None:
        """Check a replica that has just applied log entry `index`."""
        if index not in self._expected:  # The model has just applied the same entry.
            self._expected[index] = self._predict()
            self._check_no_polling(machine)
            for queue in self.model.queues.values():
                if queue.settings.has_flow_control and not queue.settings.paused:
                    self._check_throttled(machine, queue)
        ready, woken, token_ms = self._expected[index]
        found = set(filter(machine.ready, machine.queues()))
        assert found == ready, f"the ready queues are {sorted(found)}, not {sorted(ready)}"
        missed = woken.difference(machine.take_ready())
        assert not missed, f"the consumers of {sorted(missed)} are not woken"
        due_ms = _due_ms(machine)
        assert due_ms <= token_ms, f"a token is due at {token_ms}, but the timer at {due_ms}"

    def _predict(self) -> _Expected:
        now_ms, queues = self.model.now_ms, self.model.queues.values()
        ready = {queue.name for queue in queues if queue.flow.first(now_ms) is not None}
        woken, self._ready = ready - self._ready, ready
        self.model.counts["wake_ups"] += len(woken)
        tokens_ms = [at_ms for queue in queues for at_ms in queue.flow.tokens_due_ms(now_ms)]
        return _Expected(ready, woken, max(now_ms, min(tokens_ms, default=math.inf)))

    def _check_no_polling(self, machine: QueueMachine) -> None:
        counts, queues = self.model.counts, self.model.queues.values()
        if self._refill_ms <= self.model.now_ms:
            counts["refill_entries"] += 1
            self._entries_left -= 1
            assert self._entries_left >= 0, "a throttled queue causes a stream of log entries"
        self._buckets = max(self._buckets, sum(queue.flow.bucket_count for queue in queues))
        earned = ENTRIES_PER_TOKEN * counts["tokens_taken"] + counts["buckets_changed"]
        left, self._earned = self._entries_left + earned - self._earned, earned
        self._entries_left = min(left, ENTRIES_PER_BUCKET * self._buckets)
        due_ms = _due_ms(machine)
        is_refill = due_ms < machine._dedup_sweep_ms and not self.model.has_timer_by(int(due_ms))
        is_refill = is_refill and not any(_is_recounting(machine, one.name) for one in queues)
        is_refill = is_refill and not any(due_ms in one.flow.controls_due_ms() for one in queues)
        self._refill_ms = due_ms if is_refill else math.inf

    def _check_throttled(self, machine: QueueMachine, queue: QueueModel) -> None:
        """Check the statistic and the reasons that users see."""
        now_ms, ready = self.model.now_ms, queue.ready()
        for key in dict.fromkeys(message.key for message in ready.values()):
            reason = machine.throttled_by(queue.name, key_hash(key))
            reached = queue.flow.limits_reached(key, now_ms)
            is_correct = reason in reached if reached else reason is None
            assert is_correct, f"{key} is throttled by {reason}, not {reached}"
        is_estimate = queue.flow.had_key_rate or _is_recounting(machine, queue.name)
        if not is_estimate:
            found, expected = machine.throttled(queue.name), len(ready) - queue.flow.allowed(now_ms)
            assert found == expected, f"{queue.name} throttles {found} messages, not {expected}"


def _is_recounting(machine: QueueMachine, name: str) -> bool:
    """Return True if a change of the key limits or of `fair` has not reached all keys yet."""
    queue = machine.queue(name)
    fair = queue.messages.fair if queue else None
    return bool(fair and (fair._outdated or fair.unindexed))


def _due_ms(machine: QueueMachine) -> float:
    bound_ms, due_ms = machine.due_bound_ms(), machine.next_due_ms()
    assert due_ms is None or (bound_ms is not None and bound_ms <= due_ms), (bound_ms, due_ms)
    return math.inf if due_ms is None else due_ms

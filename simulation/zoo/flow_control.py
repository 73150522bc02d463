"""Planted bugs in queue limits, fair queues and unique messages."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from dss.server.core.queues.buckets import KeyBuckets, Meter
from dss.server.core.queues.fairness import NO_KEY, FairKeys, KeyState
from dss.server.core.queues.flow import Flow
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.overrides import Overrides
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.refunds import Refunds
from dss.server.core.queues.timers import NEVER_MS
from dss.server.core.queues.turns import Turns
from dss.server.core.queues.unique import UniqueIds
from simulation.zoo.queueing import after_restore

Patch = contextlib.AbstractContextManager[Any]
Method = Callable[..., Any]


def _around(owner: type, name: str, broken: Method) -> Patch:
    """Replace a method with `broken`, which gets the original as its first argument."""
    original = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *args: broken(original, *args))


def _misconfigured(owner: type, setting: str, change: Callable[[Any], Any]) -> Patch:
    def broken(original: Method, self: Any, settings: Any, *args: Any) -> None:
        value = getattr(settings, setting)
        original(self, replace(settings, **{setting: value and change(value)}), *args)

    return _around(owner, "configure", broken)


def _wakes_nobody(name: str) -> Patch:
    """Make a method of the state machine wake only the consumers of queues without limits."""

    def broken(original: Method, self: QueueMachine, *args: Any) -> Any:
        earlier = set(self._became_ready)
        result = original(self, *args)
        for queue in self._became_ready.keys() - earlier:
            if self._queues[queue].flow is not None and self._queues[queue].keys is None:
                del self._became_ready[queue]
        return result

    return _around(QueueMachine, name, broken)


def _fill_bucket(machine: QueueMachine, queue: Queue) -> None:
    if queue.flow is not None:
        queue.flow.bucket = 0


def _fills_buckets(name: str) -> Patch:
    def broken(original: Method, self: QueueMachine, *args: Any) -> None:
        original(self, *args)
        for queue in self._queues.values():
            _fill_bucket(self, queue)

    return _around(QueueMachine, name, broken)


def _ranks_keys(rank: Callable[[KeyState], Any]) -> Patch:
    """Serve the key with the lowest `rank`, among those that may have a further lease."""

    def broken(original: Method, self: FairKeys) -> Any:
        if self.unindexed or (self.turns and self.turns.is_scarce):
            return original(self)
        allowed = [self.keys[key] for key in self.order() if not self.throttled_by(key)]
        return min(allowed, key=rank, default=None)

    return _around(FairKeys, "next_key", broken)


# --- limits ---


def one_lease_too_many() -> Patch:
    """Planted bug: grant a lease while the queue is at `max_in_flight`."""
    return _misconfigured(Flow, "max_in_flight", lambda limit: limit + 1)


def one_lease_too_many_per_key() -> Patch:
    """Planted bug: grant a lease while a key is at `key_max_in_flight`."""
    return _misconfigured(FairKeys, "key_max_in_flight", lambda limit: limit + 1)


def batch_takes_one_token() -> Patch:
    """Planted bug: charge the queue's bucket per receive, instead of per message."""
    return _around(Flow, "take", lambda original, self, _, now_ms: original(self, 1, now_ms))


def key_burst_is_one_too_large() -> Patch:
    """Planted bug: a key's bucket holds one more token than its burst."""
    return _misconfigured(FairKeys, "key_rate", lambda rate: replace(rate, burst=rate.capacity + 1))


def higher_burst_adds_tokens() -> Patch:
    """Planted bug: after a change of rate, a bucket gets the tokens that its old burst cut off."""

    def broken(original: Method, self: Meter, *args: Any) -> None:
        original(self, *args)
        self._floor = 0

    return _around(Meter, "set_rate", broken)


def snapshot_refills_the_bucket() -> Patch:
    """Planted bug: a snapshot restore fills the queue's bucket."""
    return after_restore(_fill_bucket)


def snapshot_refills_key_buckets() -> Patch:
    """Planted bug: a snapshot restore fills the keys' buckets."""
    return mock.patch.object(KeyBuckets, "load")


def failover_refills_the_bucket() -> Patch:
    """Planted bug: a leader change fills the queue's bucket."""
    return _fills_buckets("leader_changed")


def backup_refills_the_bucket() -> Patch:
    """Planted bug: a cluster that is restored from a backup starts with a full bucket."""
    return _fills_buckets("reset_for_restore")


def every_partition_delivers() -> Patch:
    """Planted bug: deliver a limited queue's messages outside its own partition."""
    return _around(Queue, "configure_flow", lambda original, self, _, ms: original(self, True, ms))


# --- fairness ---


def busiest_key_goes_first() -> Patch:
    """Planted bug: among the keys of the highest priority, serve the one with the most leases."""
    return _ranks_keys(lambda key: key.rank and key.rank.number - 2 * key.leased)


def fairness_ignores_priority() -> Patch:
    """Planted bug: serve the key with the fewest leases, whatever its messages' priority."""
    return _ranks_keys(lambda key: key.leased)


def equal_keys_do_not_rotate() -> Patch:
    """Planted bug: among keys of equal rank, serve the oldest message, so that a backlog wins."""
    return _ranks_keys(lambda key: (key.rank and key.rank.number, key.next_sequence))


def rotation_lost_in_a_snapshot() -> Patch:
    """Planted bug: a snapshot restore orders keys of equal rank by their messages."""
    return mock.patch.object(FairKeys, "restore_order")


# --- refunds, shares and single keys ---


def unstarted_message_spends_a_token() -> Patch:
    """Planted bug: ignore that a consumer has not started a message."""
    return mock.patch.object(QueueMachine, "_refund")


def late_refund_exceeds_the_rate() -> Patch:
    """Planted bug: refund a token that the rate has already replaced."""
    return mock.patch.object(Refunds, "trim")


def credits_lost_in_a_snapshot() -> Patch:
    """Planted bug: a snapshot restore forgets what the leases can refund."""
    return mock.patch.object(Refunds, "load")


def short_jobs_win_every_token() -> Patch:
    """Planted bug: serve the key with the fewest leases, although tokens are scarce."""
    return mock.patch.object(Flow, "share_rate")


def unstarted_message_spends_a_turn() -> Patch:
    """Planted bug: a refund does not restore the key's share of the rate."""
    return mock.patch.object(Turns, "refund")


def overrides_lost_in_a_snapshot() -> Patch:
    """Planted bug: a snapshot restore resumes all keys, and removes their own limits."""
    return mock.patch.object(Overrides, "load")


def resumed_key_wakes_nobody() -> Patch:
    """Planted bug: do not announce the messages of a key that is resumed."""
    return _wakes_nobody("_change_key")


# --- unique messages ---


@contextlib.contextmanager
def unique_id_kept_during_a_run() -> Iterator[None]:
    """Planted bug: merge a send into a message that is leased, so that no run follows the send."""

    def broken(original: Method, *args: Any) -> Any:
        with mock.patch.object(UniqueIds, "free"):
            return original(*args)

    # The machine's own invariants would report this bug before the reference model does.
    with (
        _around(QueueMachine, "_deliver", broken),
        mock.patch.object(QueueMachine, "check_invariants"),
    ):
        yield


def unique_id_outlives_its_ttl() -> Patch:
    """Planted bug: merge a send into an expired message whose timer has not fired yet."""
    return mock.patch.object(
        QueueMachine, "_find_waiting", lambda _, queue, id_: queue.unique_ids.sequences.get(id_)
    )


def unique_ids_lost_in_a_snapshot() -> Patch:
    """Planted bug: a snapshot restore frees all unique ids."""
    return after_restore(lambda machine, queue: queue.unique_ids.clear())


# --- promptness ---


def full_key_blocks_the_others() -> Patch:
    """Planted bug: stop a receive if the best key is at its limit, although other keys are not."""

    def broken(original: Method, self: FairKeys) -> Any:
        return None if self.throttled_by(next(self.order(), NO_KEY)) else original(self)

    return _around(FairKeys, "next_key", broken)


def limited_receive_stops_early() -> Patch:
    """Planted bug: a receive from a limited queue leases at most two messages."""

    def broken(original: Method, self: QueueMachine, command: Any) -> Any:
        queue = self.queue(command.queue)
        count = min(2, command.max) if queue and queue.flow else command.max
        return original(self, replace(command, max=count))

    return _around(QueueMachine, "_receive", broken)


def ack_wakes_nobody() -> Patch:
    """Planted bug: do not announce the slot that an ack frees."""
    return _wakes_nobody("_ack")


def delayed_retry_wakes_nobody() -> Patch:
    """Planted bug: do not announce the slot that a nack with a delay frees."""

    def broken(original: Method, self: QueueMachine, queue: Queue, record: Any, ms: int) -> None:
        earlier = dict(self._became_ready)
        original(self, queue, record, ms)
        if ms:
            self._became_ready = earlier

    return _around(QueueMachine, "_redeliver", broken)


def token_wakes_nobody() -> Patch:
    """Planted bug: do not announce a new token."""
    return _wakes_nobody("_refill")


def raised_limit_wakes_nobody() -> Patch:
    """Planted bug: do not announce the messages that a change of settings makes deliverable."""
    return _wakes_nobody("_update_settings")


def token_timer_is_late() -> Patch:
    """Planted bug: request the log entry for a token a millisecond late."""
    return _around(Flow, "due_ms", lambda original, *args: min(original(*args) + 1, NEVER_MS))


def key_token_has_no_timer() -> Patch:
    """Planted bug: request no log entry for the next token of a key."""
    return mock.patch.object(KeyBuckets, "due_ms", return_value=NEVER_MS)


def token_timer_lost_in_a_snapshot() -> Patch:
    """Planted bug: a snapshot restore does not start the timers of empty buckets."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        machine._refills_ms, machine._refill_ms = {}, NEVER_MS

    return after_restore(damage)


def throttled_queue_polls() -> Patch:
    """Planted bug: write a log entry every 200 ms until a bucket is due."""

    def broken(original: Method, self: Flow, now_ms: int) -> Any:
        due_ms = original(self, now_ms)
        return min(due_ms, now_ms + 200) if due_ms < NEVER_MS else due_ms

    return _around(Flow, "due_ms", broken)


def throttled_messages_count_as_ready() -> Patch:
    """Planted bug: announce throttled messages, so that consumers keep proposing empty receives."""
    return mock.patch.object(Flow, "deliverable", lambda self, *_: self.index.ready)


BUGS: Final[tuple[Callable[[], Patch], ...]] = (
    one_lease_too_many,
    one_lease_too_many_per_key,
    batch_takes_one_token,
    key_burst_is_one_too_large,
    higher_burst_adds_tokens,
    snapshot_refills_the_bucket,
    snapshot_refills_key_buckets,
    failover_refills_the_bucket,
    backup_refills_the_bucket,
    every_partition_delivers,
    busiest_key_goes_first,
    fairness_ignores_priority,
    equal_keys_do_not_rotate,
    rotation_lost_in_a_snapshot,
    unstarted_message_spends_a_token,
    late_refund_exceeds_the_rate,
    credits_lost_in_a_snapshot,
    short_jobs_win_every_token,
    unstarted_message_spends_a_turn,
    overrides_lost_in_a_snapshot,
    resumed_key_wakes_nobody,
    unique_id_kept_during_a_run,
    unique_id_outlives_its_ttl,
    unique_ids_lost_in_a_snapshot,
    full_key_blocks_the_others,
    limited_receive_stops_early,
    ack_wakes_nobody,
    delayed_retry_wakes_nobody,
    token_wakes_nobody,
    raised_limit_wakes_nobody,
    token_timer_is_late,
    key_token_has_no_timer,
    token_timer_lost_in_a_snapshot,
    throttled_queue_polls,
    throttled_messages_count_as_ready,
)

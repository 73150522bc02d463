"""Explains for each peeked message where it runs, or why it does not."""

from collections import Counter
from time import monotonic
from typing import Any, Final

import msgspec

from dss.base.heartbeats import SNOOZED_HEADER
from dss.server.api.queues.workers import running_task, worker_view
from dss.server.core.queues.receipts import message_id
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.receive.workers import WorkerRecord, WorkerRecords
from dss.server.services.queues.service import QueueService

TIMEOUT_MS: Final = 400
"""How long a peek waits for a node's workers, so that a frozen node delays it little."""
SHARED_S: Final = 0.25
"""How long the status of a task reuses the explanation of its queue's backlog."""
_DETAILS: Final = {
    "delay": "it was sent with a delay",
    "workflow": "the run waits for children, a signal or a timer",
    "retry": "it waits for its retry",
    "behind": "an earlier message with its key must finish first",
    "paused": "the queue is paused",
    "timed_pause": "the queue is paused for a limited time",
    "key_paused": "its key is paused",
    "key_timed_pause": "its key is paused for a limited time",
    "max_in_flight": "the queue's concurrency limit is reached",
    "rate": "the queue's rate limit is reached",
    "key_max_in_flight": "its key's concurrency limit is reached",
    "key_rate": "its key's rate limit is reached",
    "partition": "it was moved in before the limits were set: remove them to deliver it",
    "indexing": "the queue is becoming fair",
    "no_worker": "no worker is connected",
    "queued": "no worker has received it yet",
}
RELEASES: Final = ("unknown_task", "wrong_arguments", "snoozed")
"""The SDK starts the reason of a release with one of these, written with a space."""


class Waiting(msgspec.Struct, frozen=True):
    """Why a message is not running."""

    reason: str
    """`delay`, `retry`, `snoozed`, `workflow`, `unknown_task`, `wrong_arguments`, `released` (by a
    consumer, for another reason), `behind`, `paused`, a value of `throttled_by`, `no_worker`,
    `no_free_slot`, `prefetched`, or `queued` if nothing is known to hold it back. More values may
    be added.
    """
    detail: str
    """The explanation for people."""


async def explain(
    service: QueueService, queue: str, messages: list[PeekedItem]
) -> list[dict[str, Any]]:
    """Return the fields `waiting`, `running` and `leased_by` of each message."""
    is_paused = (await service.get(queue)).settings.paused
    own = [_own_reason(one, is_paused) for one in messages]
    if all(own):
        return [{"waiting": one} for one in own]
    workers = await service.workers.collect([queue], TIMEOUT_MS)
    leases = _leases(workers.items, {message_id(one.partition, one.sequence) for one in messages})
    has_ready = any(one.state == "ready" for one in messages)
    shared = await _shared_reason(service, queue, workers) if has_ready else None
    return [
        leases.get((message_id(one.partition, one.sequence), one.deliveries), {})
        if one.state == "leased"
        else {"waiting": reason or shared}
        for one, reason in zip(messages, own, strict=True)
    ]


async def reason_of(service: QueueService, queue: str, message: PeekedItem) -> Waiting:
    """Return why one message that is not leased waits."""
    if own := _own_reason(message, (await service.get(queue)).settings.paused):
        return own
    # Many callers may watch the tasks of one backlog, and its explanation needs all nodes.
    expires_s, reason = service.shared_reasons.get(queue, (0.0, None))
    if reason is None or monotonic() >= expires_s:
        service.shared_reasons[queue] = monotonic() + SHARED_S, reason
        workers = await service.workers.collect([queue], TIMEOUT_MS)
        reason = await _shared_reason(service, queue, workers)
        service.shared_reasons[queue] = monotonic() + SHARED_S, reason
    assert isinstance(reason, Waiting)
    return reason


def prefetched_by(process: str | None) -> Waiting:
    worker = f"worker {process}" if process else "a worker"
    return Waiting("prefetched", f"{worker} holds it, and has not started it")


def _because(reason: str) -> Waiting:
    return Waiting(reason, _DETAILS.get(reason, reason))


def _own_reason(message: PeekedItem, is_paused: bool) -> Waiting | None:
    """Return the reason that does not depend on the workers, if the message has one."""
    if message.state == "delayed":
        if message.is_suspended:
            return _because("workflow")
        if text := message.released:
            kinds = (one for one in RELEASES if text.startswith(one.replace("_", " ")))
            return Waiting(next(kinds, "released"), text)
        if not message.tries and SNOOZED_HEADER in (message.headers or ()):
            return _because("snoozed")
        is_retry = message.tries or (message.task and message.task.retries)
        return _because("retry" if is_retry else "delay")
    if message.state == "ready":
        limit = "paused" if is_paused else message.throttled_by
        return _because(limit) if limit else None
    return _because("behind") if message.state == "behind" else None


async def _shared_reason(service: QueueService, queue: str, workers: WorkerRecords) -> Waiting:
    """Return why the messages that nothing holds back have not been received."""
    if any(worker_view(one).free != 0 for one in workers.items):
        return _because("queued")
    consumers = await service.consumers.collect(queue, TIMEOUT_MS)
    known = {one.client for one in workers.items}
    if any(
        one.id not in known and (one.waiting or (one.received and one.working))
        for one in consumers.items
    ):
        return _because("queued")
    if workers.missing_nodes and not (workers.items or consumers.total):
        return Waiting("no_worker", "no worker is connected to the queue nodes that respond")
    if not workers.items:
        return _because("queued" if consumers.total else "no_worker")
    states = Counter("busy" if one.state == "running" else one.state for one in workers.items)
    counts = ", ".join(f"{count} {state}" for state, count in sorted(states.items()))
    return Waiting("no_free_slot", f"no worker has a free slot ({counts})")


def _leases(workers: list[WorkerRecord], ids: set[str]) -> dict[tuple[str, int], dict[str, Any]]:
    """Return what is known about the deliveries of `ids`, by message id and delivery number."""
    found: dict[tuple[str, int], dict[str, Any]] = {}
    for worker in workers:
        holder = {"leased_by": worker.process}
        for partition, sequence, deliveries in worker.received:
            found.setdefault((message_id(partition, sequence), deliveries), holder)
        waiting = prefetched_by(worker.process)
        for one in worker.heartbeat.prefetched if worker.heartbeat else ():
            if one.id in ids:
                found[one.id, one.deliveries] = holder | {"waiting": waiting}
        for one in worker.running:
            if one.id in ids:
                found[one.id, one.deliveries] = holder | {"running": running_task(worker, one)}
    return found

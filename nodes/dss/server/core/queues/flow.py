"""Flow control: how many messages a fair or limited queue may deliver now.

A limit is replicated state of one partition, so such a queue must have exactly one. A lease takes
its slots and tokens together. A message that waits holds nothing, so limits cannot deadlock.
"""

from collections.abc import Mapping

from dss.server.core.queues.buckets import TOKEN, UNLIMITED, Meter
from dss.server.core.queues.commands import QueueSettings
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.records import LEASED
from dss.server.core.queues.turns import Turns


class Flow:
    """The limits of a whole queue. Those of its keys are in `MessageIndex.fair`.

    Attributes:
        is_home: False in all partitions but the queue's own. They deliver none of its messages.
    """

    __slots__ = ("_max_in_flight", "bucket", "index", "is_home", "meter")

    def __init__(self, index: MessageIndex) -> None:
        self.is_home = True
        self.meter = Meter()
        self.bucket = 0
        self.index = index
        self._max_in_flight = UNLIMITED

    def configure(self, settings: QueueSettings, is_home: bool, now_ms: int) -> None:
        self.is_home = is_home
        self._max_in_flight = settings.max_in_flight or UNLIMITED
        self.meter.set_rate(settings.rate, now_ms)
        if self.index.fair is not None:
            self.index.fair.configure(settings, now_ms)

    def allowance(self, now_ms: int) -> int:
        """Return how many further leases the limits of the whole queue allow."""
        slots = self._max_in_flight - self.index.counts[LEASED] if self.is_home else 0
        return max(0, min(slots, self.meter.tokens(self.bucket, now_ms)))

    def deliverable(self, now_ms: int) -> int:
        """Return how many of the ready messages all limits allow."""
        fair = self.index.fair
        return min(self.allowance(now_ms), self.index.ready if fair is None else fair.allowed)

    def share_rate(self, wanted: int, now_ms: int) -> None:
        """Decide whether a fair queue's next receive shares tokens or workers among the keys.

        Tokens are scarce if the receive wants more than there are. They are also scarce if the
        consumers are ahead of the rate by a second or half the burst, unless the bucket has just
        wasted a whole token and a quarter of a second.
        """
        fair, meter = self.index.fair, self.meter
        if fair is None or meter.rate is None:
            return
        turns = fair.turns = fair.turns or Turns()
        wanted = min(wanted, self._max_in_flight - self.index.counts[LEASED])
        per_s = 1_000 * meter.rate.count * TOKEN // meter.rate.per_ms
        headroom = meter.headroom(self.bucket, now_ms)
        is_ahead = max(0, headroom) + wanted * TOKEN > min(per_s, meter.burst * TOKEN // 2)
        was_idle = -headroom >= max(TOKEN, per_s // 4)
        turns.is_scarce = wanted > meter.tokens(self.bucket, now_ms) or (is_ahead and not was_idle)
        turns.burst = meter.burst

    def take(self, count: int, now_ms: int) -> None:
        if self.meter.rate is not None:
            self.bucket = self.meter.take(self.bucket, count, now_ms)

    def throttled_by(self, key: int, now_ms: int) -> str | None:
        """Return what holds back the ready messages of `key`, or None."""
        if not self.is_home:
            return "partition"
        if self.index.fair is not None and self.index.fair.unindexed:
            return "indexing"
        if self.index.fair is not None and (limit := self.index.fair.throttled_by(key)):
            return limit
        if self.index.counts[LEASED] >= self._max_in_flight:
            return "max_in_flight"
        return None if self.allowance(now_ms) else "rate"

    def due_ms(self, now_ms: int) -> int:
        """Return when a bucket or a key next needs an update."""
        due_ms, fair = self.meter.next_ms(self.bucket, now_ms), self.index.fair
        return due_ms if fair is None else min(due_ms, fair.due_ms(now_ms))


def settings_problem(
    name: str, settings: QueueSettings, others: Mapping[str, QueueSettings]
) -> tuple[str, str] | None:
    """Return the error code and message if flow control cannot work with these settings."""
    target = settings.dead_letter_queue or ""
    if target in others and others[target].has_flow_control:
        return "limited_target", limited_target(target)
    if not settings.has_flow_control:
        return None
    if settings.partitions != 1:
        return "invalid", needs_one_partition(name, "limits and fairness")
    if not settings.fair and (settings.key_max_in_flight or settings.key_rate):
        return "invalid", (
            f"key_max_in_flight and key_rate need a fair queue, so set `fair` on {name!r}, or "
            "remove those limits"
        )
    if settings.ordered and settings.key_max_in_flight:
        return "invalid", (
            f"queue {name!r} is ordered, so each key has one message in flight: omit "
            "key_max_in_flight"
        )
    if sources := [source for source, each in others.items() if each.dead_letter_queue == name]:
        return "limited_target", (
            f"queue {name!r} cannot be fair or limited, because it is the dead-letter queue of "
            f"{min(sources)!r}. Change that queue's dead_letter_queue first"
        )
    return None


def needs_one_partition(name: str, features: str) -> str:
    return (
        f"{features} need a queue with one partition, and {name!r} is not one. Create a new queue "
        "without the `partitions` setting"
    )


def not_fair(name: str) -> str:
    return (
        f"queue {name!r} does not track its keys, because it is not fair. Make it fair first "
        f"(dss queue create {name} --fair)"
    )


def limited_target(name: str) -> str:
    return (
        f"queue {name!r} is fair or limited, and cannot take the dead letters of other queues, "
        "because they would stay outside its partition. Choose another queue"
    )

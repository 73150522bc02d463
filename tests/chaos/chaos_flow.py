"""The fair, limited queue of the failure matrix, and the checks of what its consumers observe.

The consumers release their messages, so the queue always has a backlog. A consumer knows only that
a lease was granted between its request and the response. The checks count a lease only where it is
certain, so a slow response cannot cause a false alarm.
"""

from collections.abc import Iterator
from itertools import accumulate, pairwise

from chaos_events import Event, Lease

from dss.client import NewMessage

QUEUE = "limited"
VISIBILITY_S = 3
SETTINGS = {
    "visibility": VISIBILITY_S,
    "max_deliveries": 1_000,
    "fair": True,
    "max_in_flight": 5,
    "rate": {"count": 5, "per_ms": 1_000, "burst": 6},
    "key_max_in_flight": 2,
    "key_rate": {"count": 2, "per_ms": 1_000, "burst": 3},
}
PRIORITIES = {"urgent": 1, "first": 0, "second": 0, "last": 0}
"""The keys. Only the key limits hold back `urgent`, and only fairness gives `last` its share."""
PHASE_S = 3
CLOCK_ERROR_S = 0.02
"""Log time has whole milliseconds, and is read once per event-loop iteration."""


def backlog() -> list[NewMessage]:
    keys = PRIORITIES.items()
    return [NewMessage("", key=key, priority=priority) for key, priority in keys for _ in range(50)]


def work_s(now_s: float) -> float:
    """Alternate between slow work, which fills the slots, and fast work, which uses the tokens."""
    return 1.5 if now_s // PHASE_S % 2 else 0.0


def most_in_flight(leases: list[Lease]) -> int:
    changes = []
    for lease in leases:
        end_s = min(lease.finished_s, lease.requested_s + VISIBILITY_S - CLOCK_ERROR_S)
        if lease.received_s < end_s:
            changes += [(lease.received_s, 1), (end_s, -1)]
    return max(accumulate(change for _, change in sorted(changes)), default=0)


def largest_burst(leases: list[Lease], rate: dict[str, int]) -> float:
    """Return the most deliveries that any period had beyond the tokens that the rate adds in it."""
    per_s, largest = 1_000 * rate["count"] / rate["per_ms"], 0.0
    for start_s in {lease.requested_s for lease in leases}:
        ends_s = sorted(lease.received_s for lease in leases if lease.requested_s >= start_s)
        for count, end_s in enumerate(ends_s, 1):
            largest = max(largest, count - per_s * (end_s - start_s + CLOCK_ERROR_S))
    return largest


def violations(events: list[Event], start_s: float, end_s: float, wait_s: float) -> Iterator[str]:
    """Describe the limits exceeded since `start_s`, and keys that waited longer than `wait_s`."""
    leases = [event.lease for event in events if event.lease and event.at_s >= start_s]
    yield from _exceeded(leases, "the queue", "max_in_flight", "rate")
    for key in PRIORITIES:
        own = [lease for lease in leases if lease.key == key]
        yield from _exceeded(own, f"key {key}", "key_max_in_flight", "key_rate")
        times = sorted(lease.received_s for lease in own if start_s < lease.received_s < end_s)
        gap_s = max(after - before for before, after in pairwise([start_s, *times, end_s]))
        if gap_s > wait_s:
            yield f"key {key} had no delivery for {gap_s:.1f} s"


def _exceeded(leases: list[Lease], subject: str, concurrency: str, rate: str) -> Iterator[str]:
    if (count := most_in_flight(leases)) > SETTINGS[concurrency]:
        yield f"{subject} exceeded {concurrency} with {count} leases"
    if (burst := largest_burst(leases, SETTINGS[rate])) > SETTINGS[rate]["burst"]:
        yield f"{subject} exceeded {rate} with a burst of {burst:.1f}"

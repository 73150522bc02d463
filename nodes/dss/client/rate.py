"""The rate limit of a queue, or of each of its keys."""

import msgspec

from dss.client.checks import Duration


class Rate(msgspec.Struct, frozen=True):
    """A limit on deliveries across all consumers: at most `burst + count * T / per` in T seconds.

    Example:
        worker = Worker(client, queue_settings={"tasks": {"rate": Rate(600, per=60)}})
    """

    count: int
    """The number of deliveries per period, up to a million. Redeliveries count too."""
    per: Duration = 1.0
    """The length of the period in seconds, up to 31 days."""
    burst: int | None = None
    """How many deliveries can happen at once after an idle time. By default, that is the deliveries
    of 100 ms, and at least one.
    """

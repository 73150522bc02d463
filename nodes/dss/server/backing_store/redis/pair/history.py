"""Tells whether one server's data includes the other's, so that replication destroys nothing.

A *timeline* is the sequence of writes of one primary process, and is named by its `run_id`. Every
copy of the data is a prefix of one timeline. Its *position* is the sum of the hash slots' sequence
numbers, which each write and delete raises. Positions on different timelines are not comparable,
because acquiring a slot moves its number to the current time.

The data therefore contains a list of its earlier timelines, each with the position up to which it
*supersedes* that timeline. A new primary adds to the list before it serves:

* A promoted standby supersedes its whole timeline, because no later write was acknowledged.
* A restarted server supersedes its timeline only up to the position that it found on its disk. That
  disk may have been truncated or reverted.
* A forced promotion also supersedes the timelines that the administrator gives up.

Data of 0.2.0 has no list, and counts as the timeline "". A running primary without a list
starts one.
"""

import math
import secrets
from collections.abc import Mapping
from typing import Final

import msgspec
from redis.exceptions import RedisError

from dss.base.slots import SLOTS
from dss.server.backing_store.redis.pipeline import Command, Pipeline

WHOLE: Final = math.inf
"""The position after every write of a timeline. A primary that runs alone is at this position."""
ENTRIES_MAX: Final = 200
"""A promotion adds about two entries. A copy that is older than all needs an administrator."""

_SEQUENCES: Final = """
local found = {}
for slot = 1, tonumber(ARGV[2]) do
  found[slot] = redis.call('HGET', ARGV[1] .. (slot - 1), 'sequence')
end
return found
"""
# A full Redis allows LTRIM, and does not refuse a script's commands after its first write.
_APPEND: Final = f"""
redis.call('LTRIM', KEYS[1], -{ENTRIES_MAX}, -1)
return redis.call('RPUSH', KEYS[1], unpack(ARGV))
"""


class Copy(msgspec.Struct, frozen=True):
    """The place of one server's data in the pair's history."""

    timeline: str
    position: float
    superseded: Mapping[str, float] = {}

    def includes(self, other: Copy) -> bool:
        """Return True if this copy has every acknowledged write of `other` that is still wanted."""
        if other.timeline == self.timeline:
            return other.position <= self.position
        return other.position <= self.superseded.get(other.timeline, -1)


class History:
    """Reads and extends the history of the cluster whose Redis keys start with `prefix`."""

    def __init__(self, prefix: str) -> None:
        self._key, self._slots = f"{prefix}history", f"{prefix}slot:"

    async def read(self, pipeline: Pipeline, run_id: str, *, is_writing: bool) -> Copy:
        entries = await pipeline.call("LRANGE", self._key, -ENTRIES_MAX, -1)
        numbers = (
            [] if is_writing else await pipeline.call("EVAL", _SEQUENCES, 0, self._slots, SLOTS)
        )
        try:
            position = WHOLE if is_writing else sum(map(int, filter(None, numbers)))
            # Without any record of this cluster, the data is related to no other copy.
            timeline, superseded = "" if position else f"unrelated-{run_id}", {}
            for entry in entries:
                timeline, end = entry.decode().split(":")
                superseded[timeline] = int(end) if end else WHOLE
        except ValueError as error:
            raise RedisError(
                f"another program has changed {self._key} or {self._slots}*"
            ) from error
        return Copy(timeline, position, superseded)

    async def maintain(self, pipeline: Pipeline, run_id: str, *, has_standby: bool) -> None:
        """Give a primary a history if it has none, as after an upgrade from 0.2.0 or a FLUSHALL."""
        if not await pipeline.call("EXISTS", self._key):
            timeline = f"{run_id}-{secrets.token_hex(4)}"  # A flush resets the position.
            await pipeline.call_all(self.begin(timeline, {"": WHOLE, run_id: WHOLE}))
        elif has_standby:  # Both copies have a history, so any later one without it is unrelated.
            await pipeline.call("LREM", self._key, 0, ":")

    def begin(self, timeline: str, superseded: Mapping[str, float]) -> Command:
        """Return the command that puts a writable server's data on a new timeline."""
        entries = [f"{name}:{'' if end == WHOLE else end}" for name, end in superseded.items()]
        return ("EVAL", _APPEND, 1, self._key, *entries, f"{timeline}:")

"""The hash in Redis that holds the tasks on their way from one DSS namespace.

A record belongs to the process that wrote it last. Two moves that run at once therefore cannot both
deliver a task, and neither can discard a record that the other needs.
"""

from collections.abc import Iterator
from typing import Final
from uuid import uuid4

import msgspec

from dss.celery.transfer.redis_broker import RedisBroker

_ADD: Final = """
local transit, list, field, record = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
redis.call('LLEN', list) -- Fail now if the key has another type.
return redis.call('HSET', transit, field, record)
"""
# A full Redis lets a script finish only once it has written, hence the removal without effect.
_REMOVE: Final = """
local transit, list, field, record, item = KEYS[1], KEYS[2], ARGV[1], ARGV[2], ARGV[3]
if redis.call('HGET', transit, field) ~= record then return 0 end
redis.call('HDEL', transit, '')
if item ~= '' then redis.call('LPUSH', list, item) end
return redis.call('HDEL', transit, field)
"""


class Record(msgspec.Struct, frozen=True):
    """A task that may still be in DSS, and is not yet in its list."""

    queue: str
    message_id: str
    list_key: str
    item: str
    acked: int
    """How many messages of the DSS queue had been acknowledged before the task was read."""
    owner: str = ""

    @property
    def field(self) -> str:
        return f"{self.message_id} {self.queue}"


class Transit:
    """Adds records, and then either delivers or discards them."""

    def __init__(self, broker: RedisBroker, namespace: str) -> None:
        self._client = broker.client
        self._key = broker.transit_prefix + namespace
        self._owner = uuid4().hex
        self._add = self._client.register_script(_ADD)
        self._remove = self._client.register_script(_REMOVE)

    def records(self) -> Iterator[Record]:
        """Yield all records. Each interrupted move leaves at most one."""
        for data in self._client.hvals(self._key):
            yield msgspec.json.decode(data, type=Record)

    def add(self, record: Record) -> bool:
        """Store a record. Return False if it replaces one for the same task."""
        return bool(self._add([self._key, record.list_key], [record.field, self._encode(record)]))

    def deliver(self, record: Record) -> bool:
        """Move the task to its list. Return False if another move has taken over its record."""
        return self._finish(record, record.item)

    def discard(self, record: Record) -> None:
        """Delete the record of a task that stays in DSS."""
        self._finish(record, "")

    def _finish(self, record: Record, item: str) -> bool:
        arguments = [record.field, self._encode(record), item]
        return bool(self._remove([self._key, record.list_key], arguments))

    def _encode(self, record: Record) -> bytes:
        return msgspec.json.encode(msgspec.structs.replace(record, owner=self._owner))

"""kombu's hash of the messages that workers have received and not acknowledged.

It holds prefetched tasks, all received ETA tasks, and running tasks with `acks_late`. A worker that
is killed leaves them there. An entry names neither its worker nor its queue.

A move also keeps its task in transit there, as a reservation. If the move is interrupted and never
completed, an old worker requeues that task after the visibility timeout.
"""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple
from uuid import uuid4

from kombu.utils import json

from dss.celery.envelope import Envelope
from dss.celery.transfer.redis_broker import RedisBroker, decode_list_item, text_of

_RESERVATION: Final = "dss.move-tasks:"
_PAGE_ITEMS: Final = 500

# Redis does not undo a failed script, so both scripts add before they remove. The first command of
# each is a removal that has no effect: a full Redis lets a script finish only once it has written.
_RESERVE: Final = """
local unacked, index, list = KEYS[1], KEYS[2], KEYS[3]
local tag, item, entry, now = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
if redis.call('HEXISTS', unacked, tag) == 1 then return 1 end
redis.call('ZREM', index, tag)
redis.call('ZADD', index, now, tag)
redis.call('HSET', unacked, tag, entry)
if redis.call('LREM', list, -1, item) == 1 then return 1 end
redis.call('HDEL', unacked, tag)
redis.call('ZREM', index, tag)
return 0
"""
_REQUEUE: Final = """
local unacked, index, tag, item = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
redis.call('ZREM', index, '')
if redis.call('HEXISTS', unacked, tag) == 0 then return end
for at = 3, #KEYS do redis.call('RPUSH', KEYS[at], item) end
redis.call('HDEL', unacked, tag)
redis.call('ZREM', index, tag)
"""


class Entry(NamedTuple):
    """An entry of the hash."""

    tag: bytes
    item: bytes
    """The message in the form that a list holds."""
    envelope: Envelope | None
    queues: set[str]
    """The queues from which the message may have come."""

    @property
    def is_reservation(self) -> bool:
        return text_of(self.tag).startswith(_RESERVATION)


class Unacked:
    """Reads and changes the hash, and the sorted set that holds the time of each entry."""

    def __init__(self, broker: RedisBroker) -> None:
        self._broker = broker
        self._client = broker.client
        self._key = broker.prefix + broker.channel.unacked_key
        self._index_key = broker.prefix + broker.channel.unacked_index_key
        self._reserve = self._client.register_script(_RESERVE)
        self._requeue = self._client.register_script(_REQUEUE)

    def pages(self) -> Iterator[list[Entry]]:
        """Yield all entries. If the hash shrinks meanwhile, an entry may appear twice."""
        cursor = None
        while cursor != 0:
            cursor, page = self._client.hscan(self._key, cursor or 0, count=_PAGE_ITEMS)
            yield [self._entry(tag, data) for tag, data in page.items()]

    def _entry(self, tag: bytes, data: bytes) -> Entry:
        with suppress(Exception):  # kombu's decoders for dates and other types raise anything.
            message, exchange, routing_key = json.loads(data)
            item = json.dumps(message).encode()
            queues = self._broker.routes(exchange, routing_key)
            return Entry(tag, item, decode_list_item(item), queues)
        return Entry(tag, data, None, set())

    def age_s(self, tag: bytes) -> float:
        """Return the seconds since an entry was added."""
        return time.time() - float(self._client.zscore(self._index_key, tag) or 0)

    def reserve(self, list_key: bytes, item: bytes, queue: str) -> bytes | None:
        """Take an item from its list, and return its tag. Return None if the item is gone."""
        tag = f"{_RESERVATION}{uuid4().hex}".encode()
        entry = b'[%b, "", %b]' % (item, json.dumps(queue).encode())
        keys = [self._key, self._index_key, list_key]
        return tag if self._reserve(keys, [tag, item, entry, time.time()]) else None

    def requeue(self, tag: bytes, item: bytes, *list_keys: bytes | str) -> None:
        """Replace an entry with an item at the front of each list, unless the entry is gone."""
        self._requeue([self._key, self._index_key, *list_keys], [tag, item])

    def remove(self, tag: bytes) -> None:
        """Delete an entry. A full Redis would refuse a transaction."""
        self.requeue(tag, b"")

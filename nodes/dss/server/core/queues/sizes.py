"""Sizes of messages, and estimates of a partition's memory for admission control.

The estimates are not replicated state. No command's result depends on them, so the formulas may
change between releases. tests/unit/server/core/queues/test_queue_memory.py compares the estimates
with what CPython allocates.
"""

from collections.abc import Iterable
from itertools import chain
from sys import getsizeof
from typing import Any, Final

import msgspec

from dss.server.core.queues.commands import (
    DeadHeaders,
    Message,
    MessageWithOptions,
    Restore,
    RestoredMessage,
    RestoreRecords,
    Send,
    SendBodies,
    SendWithOptions,
)
from dss.server.core.queues.records import Failure
from dss.server.core.queues.reports import FailureReport

QUEUE_BYTES: Final = 208
"""The memory of a queue in each partition."""
FLOW_BYTES: Final = 224
"""The extra memory of a fair or limited queue in each partition."""
QUEUE_TABLES_BYTES: Final = 6_144
"""The extra memory of a queue in each partition that has held one of its messages."""
ROW_BYTES: Final = 52
"""The memory reserved for a message's row in the index.

A waiting message needs far less, because its block is compressed. But a receive or a failure is
never refused, so the reservation covers a row that is uncompressed and has failed.
"""
OPTION_BYTES: Final = 12
"""The extra memory per row for each optional column in use, such as keys or TTLs."""
SNAPSHOT_ROW_BYTES: Final = 8
"""The size of a compressed row in a snapshot."""
TASK_ROW_BYTES: Final = 29
"""The extra memory of a row with a task id: its key, its kind and its entry in the hash table."""
TASK_SNAPSHOT_BYTES: Final = 20
"""The same in an installed snapshot, whose rows are compressed."""
TASK_BUCKET_BYTES: Final = 160
"""The memory of a bucket of that hash table, apart from its entries."""
KIND_BYTES: Final = 512
"""The memory of a distinct kind of task in an index, apart from its name."""
ALIAS_BYTES: Final = 224
"""The memory of a merged send's alias. A message with aliases takes twice as much in addition."""
TOMBSTONE_BYTES: Final = 192
HOLD_BYTES: Final = 192
PACKED_RUN_BYTES: Final = 144
"""The memory of an encoded run or link, apart from its bytes."""
RUN_BYTES: Final = 768
"""The memory of a decoded run or link, apart from its entries, children and gathers."""
GATHER_BYTES: Final = 768
PART_BYTES: Final = 128
ENDED_RUN_BYTES: Final = 128
"""An item of `Link.ended_runs`."""
SERIES_BYTES: Final = 1_024
"""The memory of a queue's ended records of one class, apart from its pages."""
GROUP_BYTES: Final = 512
"""The memory of a `PageGroup` apart from its bytes, with its share of the payload files."""
FILE_PAGE_BYTES: Final = 17
"""The memory of a page of ended records in the table of its payload file."""
ARRIVAL_BYTES: Final = 112
"""The extra memory per row below feature level 4, which needs the order of arrival."""
KEY_BYTES: Final = 176
"""The memory of each distinct key in an ordered queue."""
BLOCKED_KEY_BYTES: Final = 240
"""The extra memory of a key that has more than one message."""
BLOCKED_BYTES: Final = 9
"""The extra memory of a message that is blocked behind another with the same key."""
FAIR_KEY_BYTES: Final = 400
"""The memory of each distinct key in a fair queue."""
BUCKET_BYTES: Final = 208
"""The memory of a key's token bucket."""
TURN_BYTES: Final = 128
"""The extra memory of a key in a fair queue that has a rate."""
OVERRIDE_BYTES: Final = 1_024
"""The memory of a key's own settings or timed pause."""
REFUND_BYTES: Final = 512
"""The memory of a lease that can refund its tokens."""
UNIQUE_ID_BYTES: Final = 240
"""The memory of a waiting message's `unique_id`."""
DEDUP_ID_BYTES: Final = 12
"""The memory of a remembered `dedup_id` in the hash table. Its log entry is counted separately."""
DEDUP_BUCKET_BYTES: Final = 160
"""The memory of a bucket of that hash table, apart from its ids."""
FAILURE_BYTES: Final = 448
"""The memory of a distinct `Failure` in a group of its own, apart from its reason and headers."""
REPORT_BYTES: Final = 384
"""The memory of a distinct `FailureReport` or of one of its retries, apart from its text."""
IN_FLIGHT_BYTES: Final = 400
"""The memory of a message on its way to the Raft log, apart from its payload."""

_STRING_BYTES: Final = 64
_HEADER_BYTES: Final = 160
"""The memory of a decoded header, apart from its text."""
_SPARSE_BYTES: Final = 512
"""A dict that uses more bytes per entry than this is at least three quarters empty."""


class Totals(msgspec.Struct, gc=False):
    """Running totals of one index, or of a whole partition."""

    messages: int = 0
    bytes: int = 0
    """The length of the bodies."""
    metadata_bytes: int = 0
    """The length of the keys and headers."""
    memory: int = 0
    """The estimated memory of everything but the payloads."""
    dedup_ids: int = 0
    overhead: int = 0
    """The sum of `Queue.overhead`, which is not part of `memory`."""
    tasks: int = 0
    """The part of `messages` that has a task id."""


def open_records_memory(count: int, size: int) -> int:
    """Estimate the memory of encoded records. The encoder allocates up to twice their size."""
    return count * _STRING_BYTES + 2 * size


def shrunk[Table: dict[Any, Any]](table: Table) -> Table:
    """Return a copy of `table` if it is mostly empty, as deletions never shrink a dict."""
    return type(table)(table) if getsizeof(table) > _SPARSE_BYTES * (len(table) + 8) else table


def text_bytes(text: str) -> int:
    """Return the length of `text` in UTF-8."""
    return len(text) if text.isascii() else len(text.encode("utf-8", "surrogatepass"))


def text_memory(text: str) -> int:
    """Estimate the memory of a string's characters.

    A string that is not ASCII takes up to four bytes per character, and caches its UTF-8 form once
    it has been encoded.
    """
    return len(text) if text.isascii() else _STRING_BYTES + 4 * len(text) + text_bytes(text)


def headers_size(headers: DeadHeaders | None) -> int:
    return text_bytes("".join(chain.from_iterable(headers or ())))


def metadata_size(message: Message) -> int:
    """Return the UTF-8 length of a message's key and headers."""
    text, headers = message.key or "", message.headers
    if headers:
        text += "".join(headers) + "".join(headers.values())
    return len(text) if text.isascii() else text_bytes(text)


def failure_memory(failure: Failure) -> int:
    headers = sum(_HEADER_BYTES + text_memory(value) for _, value in failure.headers or ())
    return FAILURE_BYTES + text_memory(failure.reason) + headers


def report_memory(report: FailureReport) -> int:
    memory = REPORT_BYTES + sum(map(text_memory, (report.traceback, report.worker, report.host)))
    for attempt in report.retries:
        texts = (attempt.host, attempt.reason, attempt.exception, attempt.traceback)
        memory += REPORT_BYTES + sum(map(text_memory, texts))
    return memory


def messages_memory(messages: Iterable[Message | MessageWithOptions | RestoredMessage]) -> int:
    """Estimate the memory of messages while they are being sent."""
    total = 0
    for item in messages:
        message = item if isinstance(item, Message) else item.message
        total += len(message.body) + IN_FLIGHT_BYTES
        if message.headers or message.key:
            total += metadata_size(message) + len(message.headers or ()) * _HEADER_BYTES
    return total


def send_memory(command: Send | SendBodies | SendWithOptions | Restore | RestoreRecords) -> int:
    """Estimate the memory of a send's messages."""
    if isinstance(command, SendBodies):
        command = command.expand()
    if isinstance(command, RestoreRecords):
        results = sum(
            [IN_FLIGHT_BYTES + len(item.record.result or b"") for item in command.records]
        )
        return results + messages_memory([item.message for item in command.records if item.message])
    if isinstance(command, Restore):
        fragments = sum([len(item.fragment.data) for item in command.messages if item.fragment])
        return fragments + messages_memory((*command.messages, *command.history))
    return messages_memory(command.messages)


def payload_bytes(item: Message | MessageWithOptions) -> int:
    """Return the bytes of a message's body, key and headers.

    These bytes count towards a queue's size limit, `max_bytes`.
    """
    message = item if isinstance(item, Message) else item.message
    return len(message.body) + metadata_size(message)

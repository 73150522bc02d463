"""Compact responses to batch requests on the queue WebSocket stream.

A regular response has a map of fields for each message, which is slow to encode. A client asks for
compact responses with the header `DSS-Answers: brief`. It still gets a regular response if part of
the batch failed, or if the messages went to several partitions. A compact `receive` response also
requires the header `DSS-Receipt-Secrets`.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from dss.server.api.queues import schemas as queue_schemas
from dss.server.core.machine import Result
from dss.server.services.queues.types import DONE, Leased, Outcome, SentRange

_encode: Final = msgspec.msgpack.Encoder().encode


def render_sent(outcomes: Sequence[Outcome], single: bool) -> Result:
    """Render the response to sending a batch of messages as `{done, partition, first}`.

    `done` is the number of messages, and `first` is the first message's sequence number. If the
    messages did not get consecutive numbers in one partition, or the request was not a batch,
    return the regular response instead.
    """
    if single or type(outcomes) is not SentRange:
        return queue_schemas.render_sent(outcomes, single)
    first = outcomes.sequences.start
    return 200, {"done": len(outcomes), "partition": outcomes.partition, "first": first}


def render_settled(outcomes: Sequence[Outcome], single: bool) -> Result:
    """Render the response to a batch of acks, nacks, etc. compactly, as `{done: count}`.

    If any item failed, or the request was not a batch, render the regular response instead.
    """
    if single or outcomes.count(DONE) < len(outcomes):
        return queue_schemas.render_settled(outcomes, single)
    return 200, {"done": len(outcomes)}


def render_received(taken: Sequence[Leased], waited_ms: int = 0) -> dict[str, bytes | int]:
    """Render received messages as `{packed: bytes}`.

    The bytes hold the list of messages, encoded separately as msgpack, so that a client can decode
    them directly into its own types.
    """
    packed = _encode(taken)
    return {"packed": packed, "waited_ms": waited_ms} if waited_ms else {"packed": packed}

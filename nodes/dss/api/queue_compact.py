"""Compact responses to batch requests on the queue WebSocket stream.

They save the cost of encoding a map and strings for each message of a batch. A client requests them
with the header `DSS-Answers: brief`. A batch that failed in part, or that went to several
partitions, gets the regular response.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from dss.api import queue_schemas
from dss.core.machine import Result
from dss.services.queues.base import DONE, Outcome, SentRange
from dss.services.queues.leased import Leased

_encode: Final = msgspec.msgpack.Encoder().encode


def render_sent(outcomes: Sequence[Outcome], single: bool) -> Result:
    """Render the response to a batch send compactly, as `{done, partition, first}`.

    `done` is the number of messages, and `first` is the first message's sequence number. This form
    requires consecutive sequence numbers in one partition. Any other send gets the regular
    response.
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


def render_received(taken: Sequence[Leased]) -> dict[str, bytes]:
    """Render received messages as `{packed: bytes}`.

    The bytes are nested msgpack, which a client can decode directly into its own types.
    """
    return {"packed": _encode(taken)}

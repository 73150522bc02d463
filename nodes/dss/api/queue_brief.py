"""Brief answers of the queues' stream: no map and no text for each message of a batch.

A batch of which anything failed, or that went to several partitions, is answered as ever.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from dss.api import queue_shapes
from dss.core.machine import Result
from dss.services.queues.base import DONE, Outcome, SentRange
from dss.services.queues.leased import Leased

_encode: Final = msgspec.msgpack.Encoder().encode


def sent(outcomes: Sequence[Outcome], single: bool) -> Result:
    """`{done, partition, first}`: their sequences follow each other."""
    if single or type(outcomes) is not SentRange:
        return queue_shapes.sent(outcomes, single)
    first = outcomes.sequences.start
    return 200, {"done": len(outcomes), "partition": outcomes.partition, "first": first}


def settled(outcomes: Sequence[Outcome], single: bool) -> Result:
    """`{done}`: how many."""
    if single or outcomes.count(DONE) < len(outcomes):
        return queue_shapes.settled(outcomes, single)
    return 200, {"done": len(outcomes)}


def received(taken: Sequence[Leased]) -> dict[str, bytes]:
    """`{packed}`: msgpack once more, so that a client can decode it straight to its own types."""
    return {"packed": _encode(taken)}

"""Request combining: concurrent operations on one key go to its home node as one request.

While a key has a pending request, later operations queue on its cache line. Adjacent operations of
the same kind are merged: reads share one response, and puts or increments become one write. A hot
key therefore costs one request per round trip, however many clients use it.

The results are the same as if the operations had run one after another. Each put gets its own
version, although only the last value is sent. Each increment gets its own running total. Increments
are merged only if their deltas have the same sign, so that no intermediate total can overflow
unless the final total overflows.
"""

from typing import Final

from msgspec.structs import replace

from dss.server.core.mesi.conditions import INTEGER_MAX
from dss.server.core.mesi.effects import CacheResult, Read, Write
from dss.server.core.mesi.messages import ANY_VERSION, INCR, PUT, Grant, RequestId

CACHE_COMBINED_MAX: Final = 1_024
"""How many reads or writes of one key a node coalesces into one request. This bounds the work
caused by one response.
"""


class RequestBatch:
    """Client operations on one key, merged into a single request (`op`) to the key's home node."""

    __slots__ = ("deltas", "ids", "op", "refs", "since_ms")

    def __init__(self, op: Read | Write, since_ms: int) -> None:
        self.op = op
        self.refs = [op.ref]
        self.deltas = [op.delta] if type(op) is Write and op.op == INCR else []
        self.ids: dict[RequestId, None] | None = None
        """The request id of each operation, or None if the operations have none."""
        if type(op) is Write and op.request_id is not None:
            self.ids = {op.request_id: None}
        self.since_ms = since_ms
        """The start of the batch's timeout: the time at which its last operation was queued. It is
        reset when the batch leaves the queue to be sent.
        """

    def try_add(self, op: Read | Write, now_ms: int) -> bool:
        """Append `op` to the batch. Return False if the batch is full or `op` cannot be merged."""
        if len(self.refs) >= CACHE_COMBINED_MAX:
            return False
        if type(op) is Write:
            combined = _combine(self.op, op)
            if combined is None or (self.ids is None) != (op.request_id is None):
                return False
            if self.ids is not None and op.request_id is not None:
                if op.op != INCR or op.request_id in self.ids:
                    return False
                self.ids[op.request_id] = None
            self.op = combined
            if op.op == INCR:
                self.deltas.append(op.delta)
        elif type(self.op) is not Read:
            return False
        self.refs.append(op.ref)
        self.since_ms = now_ms
        return True

    def results(self, grant: Grant, ttl_left_ms: int) -> list[CacheResult]:
        """Derive the result of each operation in the batch from the home node's one response."""
        version, value, kind = grant.version, grant.value, grant.content_type
        refs, reads = self.refs, type(self.op) is Read
        status = 200 if version or reads else 204
        results = []
        index = len(refs)
        while index:
            index -= 1
            if not index and grant.created:
                status = 201
            results.append(
                CacheResult(refs[index], status, "", "", version, value, kind, 0, ttl_left_ms)
            )
            if index and not reads:
                version -= 1
                if self.deltas:
                    value = b"%d" % (int(value) - self.deltas[index])
        results.reverse()
        return results

    def split(self, now_ms: int) -> list[RequestBatch]:
        """Split a batch of merged increments into one batch per increment.

        If the combined increment is refused, for an overflow or a known request id, each is
        retried alone.
        """
        op = self.op
        assert type(op) is Write, op
        ids = self.ids or [None] * len(self.refs)
        return [
            RequestBatch(replace(op, ref=ref, delta=delta, request_id=request_id), now_ms)
            for ref, delta, request_id in zip(self.refs, self.deltas, ids, strict=True)
        ]


def _combine(before: Read | Write, op: Write) -> Write | None:
    """Return one write with the effect of `before` followed by `op`, or None if there is none."""
    if (
        type(before) is not Write
        or before.op != op.op
        or not (_is_combinable(before) and _is_combinable(op))
    ):
        return None
    if op.op == PUT:
        return op
    delta = before.delta + op.delta
    fits = (before.delta < 0) == (op.delta < 0) and abs(delta) <= INTEGER_MAX
    alike = (before.ttl_ms, before.keep_ttl, before.if_match) == (
        op.ttl_ms,
        op.keep_ttl,
        op.if_match,
    )
    return replace(op, delta=delta) if op.op == INCR and fits and alike else None


def _is_combinable(op: Write) -> bool:
    """Return True if the write's preconditions allow merging it with other writes to its key.

    Most conditional writes cannot be merged, because an earlier write in the same batch could
    change whether the condition holds.
    """
    needs_counter = op.op == INCR and op.if_match == (ANY_VERSION,)
    return (op.if_match is None or needs_counter) and op.if_none_match is None and not op.claim

"""Fits receives to each consumer's link, and keeps messages leased while they travel over it.

A *window* limits the bytes of a client's next response to what it can take in about TARGET_S. A
plain receive starts without a limit, because a program may count on a full batch. The SDK's
consumers only prefetch, so their window starts small, and grows as in TCP's slow start.

The kernel reports how much of a response the peer has acknowledged. That peer may be a proxy with
large buffers, so two signals from the client itself count too: a stream's pongs, and the first use
of a receipt. Leases are extended only while bytes move, so a hung client still loses its messages.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from time import monotonic
from typing import Final, cast

from dss.base.limits import KIB, RECEIVE_BYTES_MAX, VISIBILITY_MS_MAX
from dss.base.sockets import acknowledged_bytes, limit_send_queue, unacknowledged_bytes
from dss.base.tasks import TaskSet, supervised
from dss.server.common.internal_limits import CONSUMERS_MAX
from dss.server.core.queues.commands import Extend
from dss.server.core.queues.receipts import SECRET_MIN
from dss.server.services.queues.receive.consumers import Client
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.types import Leased

TARGET_S: Final = 2.0
"""How long a response should take: many round trips, but a small part of the default lease."""
FIRST_WINDOW_BYTES: Final = 256 * KIB
WINDOW_BYTES_MIN: Final = 64 * KIB
GROWTH: Final = 4
"""A window grows to at most this many times the size of a response that has arrived in time."""
TRACKED_BYTES_MIN: Final = 16 * KIB
"""A smaller response is tracked only if it travels behind a larger one."""
MESSAGE_BYTES: Final = 128
"""About the size of a message in a response, apart from its body and headers."""
TICK_S: Final = 0.1
GAP_S_MAX: Final = 1.0
"""A longer pause in a transfer counts only this much, because the client may have been busy."""
STALL_S: Final = 15.0
"""A transfer that makes no progress for this long is no longer tracked."""
LEASE_STEPS: Final = 6
"""A transfer may use up at most one of this many parts of a lease."""

_Deliveries = Iterable[tuple[int, int, int]]
"""The partition, sequence number and receipt number of some messages."""
_Key = tuple[str, str, str, bool]
"""A client's host, id and name, which outlast its connections, and whether it prefetches."""
_secret: Final = itemgetter(slice(1 - len(str(SECRET_MIN)), None))
"""Returns the last digits of a receipt, which all messages of one receive command share."""


class _Transfer:
    """A response on its way. Time is counted in ticks, so that a stall of this node adds nothing.

    Args:
        after: the `end` of the connection's previous transfer, which may not be written yet.
    """

    def __init__(self, client: Client, sock: object, size: int, after: int) -> None:
        self.size = size
        self.total_s = self.busy_s = self.idle_s = 0.0
        """The transfer's duration, the same without long pauses, and the current pause."""
        self.has_ended = False
        """True once the response has arrived as far as this node can tell, or never will."""
        self._transport, self._pongs = cast(asyncio.Transport, client.connection), client.pongs
        self._socket = sock
        self._position = acknowledged_bytes(self._socket)
        self.end = max(max(after, self._position) + size, self._position + self._backlog())
        """About the value of `acknowledged_bytes` at which the response has been delivered."""
        self._ping = self._reports = 0

    def _backlog(self) -> int:
        in_kernel = unacknowledged_bytes(self._socket)
        return in_kernel and in_kernel + self._transport.get_write_buffer_size()

    @property
    def delivered(self) -> int:
        return max(0, min(self.size, self.size - self.end + self._position))

    def tick(self) -> bool:
        """Advance by TICK_S. Return True if the response has moved, and is still on its way."""
        self.idle_s += TICK_S
        if self.has_ended:
            return False
        self.total_s += TICK_S
        if not (self._check_pongs() if self._ping else self._check_kernel()):
            return False
        self.busy_s, self.idle_s = self.busy_s + min(self.idle_s, GAP_S_MAX), 0.0
        return True

    def _check_kernel(self) -> bool:
        before, position = self._position, acknowledged_bytes(self._socket)
        self._position, backlog = max(before, position), self._backlog()
        if position < before:  # The socket is closed.
            self.has_ended = True
        elif position < self.end and backlog:
            return position > before
        else:
            self.end, self.has_ended = position, self._pongs is None
            if self._pongs is not None:
                self._ping, self._reports = self._pongs.ping(), self._pongs.progress_reports
        return False

    def _check_pongs(self) -> bool:
        assert self._pongs is not None
        before, self._reports = self._reports, self._pongs.progress_reports
        self.has_ended = self._pongs.echoed >= self._ping or self._transport.is_closing()
        return self._reports > before and not self.has_ended


@dataclass(slots=True, eq=False)
class _Response:
    size: int
    client: Client
    socket: object
    key: _Key
    queue: str
    deliveries: _Deliveries
    lease_ms: int
    extend_at_s: float
    secrets: list[str]
    age_s: float = 0.0
    transfer: _Transfer | None = None
    """Created at the first tick, which most responses on a fast link never reach."""


class Downlinks:
    """Tracks the large responses to this node's consumers, and each consumer's window."""

    def __init__(self, partitions: Partitions) -> None:
        self._partitions = partitions
        self._windows: dict[_Key, int] = {}
        self._responses: dict[_Response, None] = {}
        self._by_secret: dict[str, _Response] = {}
        self._newest: dict[object, _Response] = {}
        """The last large response of each connection."""
        self._tasks = TaskSet()

    def stop(self) -> None:
        self._tasks.cancel()

    def window(self, client: Client, provisional: bool) -> int:
        """Return how many bytes of messages the client's next receive may lease."""
        return self._window(_key(client, provisional))

    def _window(self, key: _Key) -> int:
        return self._windows.get(key, FIRST_WINDOW_BYTES if key[-1] else RECEIVE_BYTES_MAX)

    def track(
        self, client: Client, provisional: bool, queue: str, leased: Sequence[Leased], lease_ms: int
    ) -> None:
        """Start watching the response with `leased`, which the caller is about to write."""
        size, ahead = _size(leased, client.protocol), self._newest.get(client.connection)
        is_behind = ahead is not None and not (ahead.transfer and ahead.transfer.has_ended)
        if (size < TRACKED_BYTES_MIN and not is_behind) or client.connection is None:
            return
        if client.connection.is_closing():
            return
        sock = client.connection.get_extra_info("socket")
        if client.protocol == "http" and size > WINDOW_BYTES_MIN:
            # Otherwise the node could close the connection while the kernel still holds megabytes.
            limit_send_queue(sock, WINDOW_BYTES_MIN)
        key, deliveries = _key(client, provisional), deliveries_of(leased)
        if size > FIRST_WINDOW_BYTES:  # The generator keeps the bodies alive until the first tick.
            deliveries = list(deliveries)
        has_one_secret = leased[0].partition == leased[-1].partition
        numbers = {one.delivered.secret for one in (leased[:1] if has_one_secret else leased)}
        secrets = [_secret(str(number)) for number in numbers if number >= SECRET_MIN]
        extend_at_s = monotonic() + lease_ms / LEASE_STEPS / 1_000
        response = _Response(
            size, client, sock, key, queue, deliveries, lease_ms, extend_at_s, secrets
        )
        if size >= TRACKED_BYTES_MIN:
            self._newest[client.connection] = response
        self._responses[response] = None
        for secret in secrets:
            self._by_secret[secret] = response
        if not self._tasks.is_running("watch"):
            self._tasks.spawn(self._watch(), "watch")

    def confirm(self, receipts: Sequence[str]) -> None:
        """Record that a client has used these receipts, so their responses have arrived."""
        if not (self._by_secret and receipts):
            return
        if _secret(receipts[0]) == _secret(receipts[-1]):
            receipts = receipts[:1]
        for secret in set(map(_secret, receipts)):
            if response := self._by_secret.get(secret):
                self._finish(response, is_confirmed=True)

    @supervised
    async def _watch(self) -> None:
        while self._responses:
            await asyncio.sleep(TICK_S)
            ends: dict[object, int] = {}
            for response in list(self._responses):
                client = response.client
                if response.transfer is None:
                    after = ends.get(client.connection, 0)
                    response.transfer = _Transfer(client, response.socket, response.size, after)
                    response.deliveries = list(response.deliveries)
                transfer = response.transfer
                ends[client.connection] = transfer.end
                response.age_s += TICK_S
                if transfer.tick() and monotonic() >= response.extend_at_s:
                    self._extend(response)
                # A prefetching consumer uses a receipt soon, which is the better evidence.
                if transfer.idle_s >= STALL_S or (transfer.has_ended and not response.key[-1]):
                    self._finish(response, is_confirmed=False)

    def _extend(self, response: _Response) -> None:
        step_ms = response.lease_ms // LEASE_STEPS
        response.extend_at_s = monotonic() + step_ms / 1_000
        lease_ms = min(VISIBILITY_MS_MAX, response.lease_ms + step_ms)
        extend_leases(self._partitions, response.queue, response.deliveries, lease_ms)

    def _finish(self, response: _Response, *, is_confirmed: bool) -> None:
        """Stop tracking a response, and adapt its client's window."""
        del self._responses[response]
        for secret in response.secrets:
            self._by_secret.pop(secret, None)
        if self._newest.get(response.client.connection) is response:
            del self._newest[response.client.connection]
        key, transfer = response.key, response.transfer
        if response.size < TRACKED_BYTES_MIN:
            return
        if transfer is None:
            if self._window(key) < RECEIVE_BYTES_MAX:
                self._adapt(key, response.size, 0.0)
            return
        delivered = transfer.size if is_confirmed else transfer.delivered
        if not key[-1]:
            self._adapt(key, delivered, transfer.busy_s)
        elif is_confirmed:
            self._adapt(key, delivered, response.age_s)
        elif transfer.total_s > TARGET_S:  # Otherwise another node may have seen the receipt.
            self._adapt(key, delivered, transfer.total_s)

    def _adapt(self, key: _Key, delivered: int, duration_s: float) -> None:
        window = next_window(self._window(key), delivered, duration_s)
        self._windows.pop(key, None)
        self._windows[key] = window
        if len(self._windows) > CONSUMERS_MAX:
            del self._windows[next(iter(self._windows))]


def next_window(window: int, delivered: int, duration_s: float) -> int:
    """Return the window after a transfer. A timely one never lowers it."""
    fitting = int(delivered * TARGET_S / max(duration_s, TARGET_S / GROWTH))
    return min(
        RECEIVE_BYTES_MAX, max(fitting, WINDOW_BYTES_MIN if duration_s > TARGET_S else window)
    )


def deliveries_of(leased: Iterable[Leased]) -> _Deliveries:
    return ((one.partition, one.delivered.sequence, one.delivered.receipt_number) for one in leased)


def extend_leases(partitions: Partitions, queue: str, messages: _Deliveries, lease_ms: int) -> None:
    """Extend leases on behalf of a client that does not have them yet, and ignore the result."""
    for partition, group in groupby(messages, itemgetter(0)):
        partitions.submit(partition, Extend(queue, tuple(each[1:] for each in group), lease_ms))


def _key(client: Client, provisional: bool) -> _Key:
    return client.host, client.id, client.name, provisional and bool(client.id)


def _size(leased: Sequence[Leased], protocol: str) -> int:
    """Estimate the size of a response. The first message's key and headers stand for all."""
    first = leased[0].delivered
    each = MESSAGE_BYTES + len(first.key or "")
    if first.headers:
        each += sum(map(len, first.headers)) + sum(map(len, first.headers.values()))
    size = sum([len(one.delivered.body) for one in leased]) + each * len(leased)
    return size * 4 // 3 if protocol == "http" else size  # base64

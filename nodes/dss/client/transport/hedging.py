"""Starts a further connection attempt beside one that is slow, like Happy Eyeballs (RFC 8305)."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from contextvars import ContextVar
from typing import Any

from dss.client.clock import clock_s
from dss.client.transport.health import HEDGE_S, SUSPECT_S
from dss.client_common.thread_contexts import uninherited

_handshakes: ContextVar[list[str]] = uninherited(ContextVar("dss_handshakes"))
"""In an attempt of `race`: its URL, until the TCP and TLS handshakes are complete."""


def note_connected() -> None:
    """Tell `race` that the current attempt has connected, and now waits for a response."""
    _handshakes.get([]).clear()


async def race[T](
    urls: Iterable[str],
    attempt: Callable[[str], Coroutine[Any, Any, T | None]],
    discard: Callable[[T], None] = lambda _: None,
) -> T | None:
    """Return the first result of `attempt(url)` that is not None, and cancel the other attempts.

    The next attempt starts when one has failed, or after HEDGE_S. `discard` gets surplus results.
    A URL that is still connecting is repeated only after SUSPECT_S, because its server may be
    overloaded with TLS handshakes.
    """
    remaining = deque(urls)
    running: dict[asyncio.Task[T | None], list[str]] = {}
    is_due, repeat_at_s = True, 0.0

    async def run(handshake: list[str]) -> T | None:
        _handshakes.set(handshake)
        return await attempt(handshake[0])

    try:
        while remaining or running:
            if remaining and is_due:
                handshake = [remaining[0]]
                connecting = list(running.values()).count(handshake)
                if not connecting or clock_s() >= repeat_at_s:
                    remaining.popleft()
                    running[asyncio.create_task(run(handshake))] = handshake
                    repeat_at_s = clock_s() + SUSPECT_S * (1 + connecting)
            started_s = clock_s()
            done, _ = await asyncio.wait(
                running, timeout=HEDGE_S if remaining else None, return_when=asyncio.FIRST_COMPLETED
            )
            # If the timer was late, this client is the slow side, and more attempts would not help.
            is_due = bool(done) or clock_s() - started_s < 2 * HEDGE_S
            for task in [task for task in running if task in done]:
                del running[task]
                if (result := task.result()) is not None:
                    return result
        return None
    finally:

        def clean_up(task: asyncio.Task[T | None]) -> None:
            if not task.cancelled() and not task.exception() and (surplus := task.result()):
                discard(surplus)

        for task in running:
            task.cancel()
            task.add_done_callback(clean_up)

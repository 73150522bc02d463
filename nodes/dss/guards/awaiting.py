"""Makes a forgotten `await` fail. Python only warns, and the unchecked writes would commit."""

import asyncio
import dis
import inspect
import logging
from collections.abc import Coroutine
from types import FrameType
from typing import Any, Final

_CACHE: Final = dis.opmap["CACHE"]
_POP_TOP: Final = dis.opmap["POP_TOP"]
_INSTRUCTION_BYTES: Final = 2

_log = logging.getLogger("dss.guards")


def require_await(
    work: Coroutine[Any, Any, None], method: str, caller: FrameType
) -> Coroutine[Any, Any, None]:
    """Return `work`, which the caller must await before it waits for anything else.

    A caller that discards the coroutine gets TypeError now. A caller that keeps it without starting
    it cannot be recognized yet, so its task is cancelled later, which rolls back its transaction.
    """
    problem = (
        f"SqlGuard.{method} at {caller.f_code.co_filename}:{caller.f_lineno} got an asyncio "
        f"connection, but was not awaited, so it did nothing: write `await guard.{method}(…)`"
    )
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop runs in this thread
        task = None
    if task is None or _discards_result(caller):
        work.close()
        raise TypeError(problem)

    def cancel_unless_started() -> None:
        if inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
            _log.error("%s. Its task is cancelled", problem)
            task.cancel(problem)

    # `gather` and `wait_for` start a coroutine in the next loop iteration, so check after that one.
    loop = task.get_loop()
    loop.call_soon(loop.call_soon, cancel_unless_started)
    return work


def _discards_result(frame: FrameType) -> bool:
    """Return True if the call that the frame is executing is a statement of its own."""
    following = frame.f_code.co_code[frame.f_lasti + _INSTRUCTION_BYTES :: _INSTRUCTION_BYTES]
    return next((opcode for opcode in following if opcode != _CACHE), None) == _POP_TOP

"""Warns about a queue whose name is probably misspelt, because no task or setting declares it.

Workers and sends create a missing queue, so such a name causes no error.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

from dss.base.errors import DssError, NotFound
from dss.client.queues.leases import retry_during_outage
from dss.client.queues.queue import Queue

WARNINGS_MAX: Final = 10
"""How many created queues a worker's tasks report. A program may have a queue for each tenant."""
LISTED_MAX: Final = 20
"""How many declared queues a warning names."""

_log = logging.getLogger("dss.worker")


class UndeclaredQueues:
    """The warnings of one worker and its tasks."""

    def __init__(self) -> None:
        self._reported: set[str] = set()

    def check_created(self, name: str, declared: Collection[str]) -> None:
        """Warn if a send has created an undeclared queue. Concurrent sends get one warning."""
        if name in declared or name in self._reported or len(self._reported) >= WARNINGS_MAX:
            return
        self._reported.add(name)
        is_last = len(self._reported) == WARNINGS_MAX
        _log.warning(
            "a send has created the queue %r, which no task declares. %s%s",
            name, _advice(declared), ". Further such queues are not reported" if is_last else "",
        )  # fmt: skip

    async def check_received(self, queues: list[Queue], declared: Collection[str]) -> None:
        """Warn about each undeclared queue of a starting worker that has never had a message.

        That the queue exists proves nothing, because the worker's previous run has created it.
        """
        for queue in queues:
            if queue.name in declared:
                continue
            with suppress(DssError):  # the worker itself reports a refusal
                if not await retry_during_outage(queue.name, partial(_has_had_messages, queue)):
                    _log.warning(
                        "this worker receives from the queue %r, which no task declares, and "
                        "which has never had a message. %s", queue.name, _advice(declared),
                    )  # fmt: skip


async def _has_had_messages(queue: Queue) -> bool:
    try:
        return bool((await queue.stats())["sent"])
    except NotFound:
        return False


def _advice(declared: Collection[str]) -> str:
    names = ", ".join(map(repr, sorted(declared)[:LISTED_MAX]))
    if len(declared) > LISTED_MAX:
        names += f" and {len(declared) - LISTED_MAX:,} more"
    return f"Check its spelling, or add it to `queue_settings`. The declared queues are {names}"

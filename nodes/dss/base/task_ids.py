"""A task's id, and the message headers from which a partition indexes the task.

See docs/internals/tasks.md. From feature level 8, the parsers here are replicated rules.
"""

import os
import re
import time
from functools import lru_cache
from hashlib import blake2b
from typing import Final, Literal, NamedTuple

from dss.base.limits import DELAY_MS_MAX, HEADER_CHARS_MAX

ID_HEADER: Final = "dss-task-id"
"""Has the id that the task's sender chose, as `fitting_id` returns it."""
KIND_HEADER: Final = "dss-task"
"""Has `TaskKind.header`. A message is indexed only if it has both headers."""
RETRY_HEADER: Final = "dss-retry"
"""Marks the message in which a running task sends itself again. A cancellation includes it."""

DIRECT_ORIGIN: Final = "0"
OUTBOX_ORIGIN: Final = "7"
"""The 13th digit of an id, for a task that is sent at once, and for one that awaits a commit."""

NAME_CHARS_MAX: Final = 256
"""A longer name is replaced with its start and a digest."""

type Framework = Literal["worker", "workflow", "django", "celery", "dramatiq"]
WORKFLOW: Final = "workflow"
"""The framework of a run, which is a `Worker` task with a journal."""
OWN_FRAMEWORKS: Final = ("worker", WORKFLOW)

_OWN_ID: Final = re.compile("[0-9a-f]{32}")
_KIND: Final = re.compile(
    rf"(worker|workflow|django|celery|dramatiq) ([0-9]{{1,12}}) (.{{1,{NAME_CHARS_MAX}}})",
    re.DOTALL,
)


class TaskKind(NamedTuple):
    """What all calls of one task have in common."""

    framework: Framework
    result_ttl_ms: int
    """How long the partition keeps the task's result, or 0 if it stores none."""
    name: str
    """The name, as `fitting_name` returns it."""

    @property
    def header(self) -> str:
        return f"{self.framework} {self.result_ttl_ms} {self.name}"


@lru_cache(maxsize=4_096)
def parse_kind(header: str) -> TaskKind | None:
    """Return None for a malformed header. Its message is then an ordinary one."""
    found = _KIND.fullmatch(header)
    if found is None or int(found[2]) > DELAY_MS_MAX:
        return None
    return TaskKind(found[1], int(found[2]), found[3])  # type: ignore[arg-type]


def new_task_id(origin: str = DIRECT_ORIGIN) -> str:
    """Return 32 hexadecimal digits: the time, which keeps an index dense, `origin`, and 76 random
    bits.
    """
    return f"{time.time_ns() // 1_000_000:012x}{origin}{os.urandom(10).hex()[1:]}"


def queue_tag(queue: str) -> str:
    """Return the end of a Django task's id, by which `get_result` finds its queue."""
    return "" if queue == "default" else _digest(queue).hex()[:8]


def is_outbox_id(text: str) -> bool:
    """Return True for an id whose task may not have reached its queue yet.

    In the rows of 0.4.0, the origin is random. So an id for which this is False may have a row too.
    """
    return text[12:13] != DIRECT_ORIGIN and is_own_id(text)


def is_own_id(text: str) -> bool:
    """Return True for the form of `new_task_id`, which no message's id has."""
    return _OWN_ID.fullmatch(text) is not None


def task_key(task_id: str) -> bytes:
    """Return the 16 bytes by which a partition knows a task. An own id spells its key."""
    return bytes.fromhex(task_id) if is_own_id(task_id) else _digest(task_id)


def fitting_id(task_id: str) -> str:
    """Return a text that fits into a header, and has the same `task_key` as `task_id`."""
    fits = len(task_id) <= HEADER_CHARS_MAX and task_id.isascii()
    return task_id if fits else _digest(task_id).hex()


def fitting_name(name: str) -> str:
    """Return a task's name as the partition knows it. Different names stay different."""
    text = name.encode(errors="backslashreplace").decode()
    if 0 < len(text) <= NAME_CHARS_MAX:
        return text
    return f"{text[: NAME_CHARS_MAX - 33]}…{_digest(name).hex()}"


def _digest(text: str) -> bytes:
    return blake2b(text.encode(errors="surrogatepass"), digest_size=16).digest()

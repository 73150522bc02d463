"""The send options of tasks: `dedup_id`, and the `key` and `unique_id` of Celery and Dramatiq.

Both frameworks accept options of any name, so an application may use the last two as labels of its
own. No value may therefore fail a send, or merge tasks that have different names.
"""

import logging
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final
from uuid import UUID

from dss.base.errors import DssError, Forbidden, Invalid, TooLarge
from dss.base.limits import DEDUP_ID_CHARS_MAX
from dss.base.task_formats import scoped_unique_id
from dss.client.affinity import to_io_thread
from dss.client.clock import clock_s
from dss.client.queues.queue import Queue
from dss.client.queues.task_logs import TaskLabel, log_task

LOGGED_MAX: Final = 1_024
"""How many warnings a process remembers, so that it logs each of them only once."""
LAYOUT_S: Final = 5.0
"""How long `partitions` and `ordered` are cached. They change only if the queue is recreated."""

_log = logging.getLogger("dss.client")
_ID_TYPES: Final = (str, int, UUID)


def id_text(option: object) -> str | None:
    """Return a string, integer or UUID as a text that the nodes accept. Ignore other types."""
    if not isinstance(option, _ID_TYPES):
        return None
    text = str(option)
    if len(text) > DEDUP_ID_CHARS_MAX or text.encode(errors="ignore").decode() != text:
        return _digest(text)
    return text or None


def unique_id_text(option: object) -> str | None:
    """Do as `id_text`, but ignore a boolean, which is a flag and identifies nothing."""
    return None if isinstance(option, bool) else id_text(option)


def scoped_dedup_id(dedup_id: Any, task: str, *position: object) -> Any:
    """Combine a `dedup_id` with a task's name and position, so that it drops no other task.

    An id that the nodes would refuse is returned unchanged, so that they still do.
    """
    if not isinstance(dedup_id, str) or not 0 < len(dedup_id) <= DEDUP_ID_CHARS_MAX:
        return dedup_id
    return scoped_unique_id(ascii((task, *position)), dedup_id)


async def send_deduplicated(queue: Queue, body: bytes, **options: Any) -> tuple[str, bool | None]:
    """Do as `Queue.send`, and also return whether the message was dropped as a duplicate.

    That is None after a lost response, because the retry may have matched its own first attempt.
    """
    response = await queue._send(body, **options)
    return str(response["id"]), None if "resent" in response else bool(response.get("duplicate"))


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()


class Layouts:
    """Looks up what a key does in each queue. Both checks are False if the token may not do so."""

    def __init__(self) -> None:
        self._settings: dict[str, dict[str, Any]] = {}
        self._until_s = 0.0

    async def key_only_selects_partition(self, queue: Queue) -> bool:
        """Return True if the queue has several partitions, and does not keep a key's order."""
        settings = await self._settings_of(queue)
        return bool(settings) and settings.get("partitions") != 1 and not settings.get("ordered")

    async def accepts_inherited_key(self, queue: Queue) -> bool:
        """Return False if tasks that share a key would run in sequence, or fill one partition."""
        settings = await self._settings_of(queue)
        return settings.get("partitions") == 1 and not settings.get("ordered")

    async def _settings_of(self, queue: Queue) -> dict[str, Any]:
        if clock_s() >= self._until_s:
            self._settings, self._until_s = {}, clock_s() + LAYOUT_S
        known = self._settings
        if queue.name not in known:
            await to_io_thread()
            try:
                known[queue.name] = await queue.settings()
            except Forbidden:
                known[queue.name] = {}
        return known[queue.name]


class UniqueSend:
    """Sends one task that has a unique id, and records the outcome over all attempts and queues.

    Attributes:
        is_stored: True if a queue has added the task.
        match: the queue and the id of a message that a node returned instead of adding the task.
        may_be_resent: True if the queue may know the send's `dedup_id`, as after a lost response.
            The nodes report that like a merge, although `match` may then be the task itself.
    """

    def __init__(self, task: str, unique_id: str, *, may_be_resent: bool = False) -> None:
        self._task = task
        self._id = scoped_unique_id(task, unique_id)
        self.is_stored = False
        self.match: tuple[Queue, str] | None = None
        self.may_be_resent = may_be_resent

    async def send(self, queue: Queue, body: bytes, **options: Any) -> str:
        """Do as `Queue.send`. If the queue refuses the unique id, send the task without it."""
        try:
            response = await queue._send(body, unique_id=self._id, **options)
        except DssError as error:
            self.may_be_resent |= error.status >= 500
            if (reason := _refusal_reason(error)) is None:
                raise
        else:
            self.may_be_resent |= "resent" in response
            if response.get("duplicate"):
                self.match = queue, response["id"]
            else:
                self.is_stored = True
            return str(response["id"])
        message_id = await queue.send(body, **options)
        self.is_stored = True
        warn_not_unique(f"queue {queue.name!r} {reason}")
        return message_id

    def log_merge(self) -> None:
        """Log the first merge of each task, in case the application did not intend it."""
        assert self.match is not None
        _log_first_merge(self._task, self.match[0].name)


@lru_cache(LOGGED_MAX)
def _log_first_merge(task: str, queue: str) -> None:
    text = (
        "task %.200r was merged into a waiting task with the same name and unique_id, and will not "
        "run separately. If unique_id is an option of your own, rename it. Further merges of this "
        "task are not logged"
    )
    log_task(_log, logging.WARNING, TaskLabel(task, None, queue), text)


def _refusal_reason(error: DssError) -> str | None:
    """Return why a queue has refused a unique id, or None if the error has another cause."""
    if isinstance(error, Invalid) and error.extra.get("field") == "unique_id":
        return "has several partitions"
    return "limits the size of a message" if isinstance(error, TooLarge) else None


def warn_not_unique(reason: str) -> None:
    """Log once for each reason that tasks are sent without their unique id."""
    _warn_once(f"unique_id is not enforced, and tasks are sent without merging, because {reason}")


@lru_cache(LOGGED_MAX)
def _warn_once(text: str) -> None:
    _log.warning("%s", text)

"""The requests and responses of the operations on tasks, except the status (task_status.py)."""

from typing import Annotated, Any, Final, Literal

import msgspec

from dss.base.limits import LIST_ITEMS_DEFAULT, WAIT_MS_MAX
from dss.base.task_formats import TASK_TEXT_CHARS_MAX
from dss.server.api.queues.browsing import Ids, PageSize, PositionsCursor, SearchText
from dss.server.api.queues.task_status import Retry, TaskError, TaskStatus
from dss.server.core.queues.commands import DedupId, Key
from dss.server.services.queues.tasks.situations import IdKind

CANCEL_WAIT_MS_DEFAULT: Final = 10_000
"""Two heartbeats, and the five seconds in which a task's subprocesses are stopped."""
LOOKUP_QUERY: Final = {
    "id": "The id of the task, or of its message",
    "by": "`message` or `task`, if the id's form could be of either kind",
    "name": "The task's name. A task with another name is `unknown`",
    "wait_ms": "How long to wait for the task's end, up to 30,000; default 0",
}

TaskText = Annotated[str, msgspec.Meta(min_length=1, max_length=TASK_TEXT_CHARS_MAX)]
CancelledState = Literal["waiting", "running", "ready", "delayed", "behind", "leased"]
_UnixMs = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
_WaitMs = Annotated[int, msgspec.Meta(ge=0, le=WAIT_MS_MAX)]


class TaskId(msgspec.Struct, forbid_unknown_fields=True):
    id: TaskText
    """The id of a task, or of a message."""
    by: IdKind | None = None
    """The kind of the id. If null, its form decides."""
    name: TaskText | None = None
    """The task's name. A task with another name is then `unknown`, and so is the message id of a
    task that has a task id. If null, any task matches.
    """


class ResultRequest(TaskId, forbid_unknown_fields=True):
    wait_ms: _WaitMs = 0


class ResultArgs(ResultRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


class StatusRequest(ResultRequest, forbid_unknown_fields=True):
    notifications: bool = False
    heartbeats: bool = True


class TaskResult(msgspec.Struct, omit_defaults=True, gc=False):
    """A task's state and result. A field is absent if it does not apply, or is not known."""

    state: str
    """The task's state, as in its status."""
    id: str | None = None
    """The id of the task's message."""
    task_id: str | None = None
    """The id that the task's sender has chosen."""
    attempts: int | None = None
    """How many attempts have started."""
    sent_at_ms: int | None = None
    """The Unix time at which the message was sent, in ms."""
    started_at_ms: int | None = None
    """The Unix time at which the last attempt has started, in ms."""
    ended_at_ms: int | None = None
    """The Unix time at which the task has ended, in ms."""
    worker: str | None = None
    """The `host:pid` of the process that ran the task last."""
    error: TaskError | None = None
    """The last failure. Without `queue.peek`, only the final one of a task that stores results."""
    location: str | None = None
    """The queue that has the message of a `failed` task as a dead letter, or of a `moved` one."""
    result_missing: Literal["not_stored", "results_full", "expired"] | None = None
    """Why an ended task has no result: its worker has stored none, the nodes had no capacity left
    for it, or its TTL has passed.
    """
    message: dict[str, Any] | None = None
    """The `body` and the `headers` of a Django task that has no result."""
    result: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    """The JSON value that the task's ack or reject has stored."""
    retries: list[Retry] | None = None
    """The first and the last nine retried attempts of a Django task."""


class StreamTaskResult(TaskResult, omit_defaults=True, gc=False):
    result_json: bytes | None = None
    """Takes the place of `result`."""


class CancelTaskRequest(TaskId, forbid_unknown_fields=True):
    """Names the task to cancel."""

    wait_ms: _WaitMs = CANCEL_WAIT_MS_DEFAULT
    """How long to wait for the end of a task that a worker has, in ms."""
    leased: bool = True
    """If false, a task that a worker has received is left alone, and the response is 409."""
    state: Literal["waiting", "running"] | None = None
    """An unfinished task in the other state is left alone, and the response is 409. A task that
    starts during the request is interrupted. If null, the task is cancelled in either state.
    """


class CancelManyRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Selects the unfinished tasks that meet all of the given conditions."""

    name: TaskText | None = None
    """Only the tasks with exactly this name. Null for any name."""
    key: Key | None = None
    """Only the messages with this key. Null for any key."""
    state: CancelledState | None = None
    """Only the tasks or messages in this state. Null for any state."""
    search: SearchText | None = None
    """Only the messages that a peek with this `search` lists. Null for any text."""
    substring: bool = False
    """If true, `search` also matches inside words and ids."""
    all: bool = False
    """Must be true if there is no condition, so that a mistake cannot cancel every task."""
    wait_ms: _WaitMs = CANCEL_WAIT_MS_DEFAULT
    """How long to wait for the end of the tasks that workers have, in ms."""
    ids: Ids | None = None
    """The ids of messages whose tasks are cancelled, instead of any condition. Null for none."""


class CancelledTasks(msgspec.Struct):
    """What has become of the selected tasks."""

    cancelled: int
    """The number of tasks that have ended as cancelled."""
    cancelling: int
    """The number of tasks that their workers have not given up yet. They are not retried."""
    finished: int
    """The number of tasks that have ended in another way before their workers could stop them."""
    ended_workflows: int
    """The number of cancelled Celery tasks with later steps, which do not run."""
    not_notified: int
    """The number of cancelled tasks whose result could not be stored in the cache."""
    not_notified_reason: str | None = None
    """The first such failure, or null if there is none."""
    escaped: int = 0
    """The number of tasks that have sent a retry to another queue, where it is not cancelled."""


class RerunTaskRequest(TaskId, forbid_unknown_fields=True):
    """Names the ended task to run again."""

    dedup_id: DedupId | None = None
    """Deduplicates the new message, so that the request can be retried."""


class Rerun(msgspec.Struct, omit_defaults=True):
    """The message that runs a task again."""

    id: str
    """The id of the new message. A dead letter keeps its id."""
    task_id: str | None = None
    """The task's id, which stays the same. Absent if the message has none."""
    not_deleted: str | None = None
    """Why the task's earlier result is still in the cache, where callers get it until the task
    starts. Absent if it was deleted, or there was none.
    """


class HistoryRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: PageSize = LIST_ITEMS_DEFAULT
    cursor: PositionsCursor | None = None
    id: TaskText | None = None
    name: TaskText | None = None
    search: SearchText | None = None
    substring: bool = False
    key: Key | None = None
    state: (
        Literal["succeeded", "failed", "cancelled", "expired", "deleted", "retried", "acknowledged"]
        | None
    ) = None
    since_ms: _UnixMs | None = None
    until_ms: _UnixMs | None = None


class HistoryEntry(TaskStatus, omit_defaults=True, kw_only=True):
    """A message that has ended, with the fields of a task's status."""

    body_preview: str | None = None
    """The first 200 bytes of a message that is not a task, as text."""


class HistoryPage(msgspec.Struct):
    """One page of a queue's history."""

    items: list[HistoryEntry]
    """The entries, most recently sent first."""
    next: str | None = None
    """The `cursor` for the next page, or null if this is the last page. A long search can return a
    page without items.
    """

"""The asyncio SDK: `from dss.client import connect`. `dss.client.sync` is the blocking one.

The SDK imports only `dss.base`, `dss.client_common`, aiohttp, msgspec and cronsim. Its packages,
from the top down:

* `sync`: the blocking client, which runs the asyncio client in a thread.
* `worker`: the task worker.
* `client.py`: `connect` and `Client`, which put the packages below together.
* `locks`, `queues`, `cache`: the three services.
* `transport`: the request path to the nodes.
* `typed_values`: carries typed values, such as pydantic models, through JSON.

The other modules in this folder are helpers that all packages may use.
"""

from dss.base import escapes
from dss.base.errors import (
    Conflict,
    CorruptData,
    DssError,
    Forbidden,
    Indeterminate,
    Invalid,
    NoQuorum,
    NotFound,
    Overloaded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    WrongRole,
)
from dss.base.task_states import TaskState
from dss.client.cache.cache import Cache
from dss.client.cache.module_level import cached
from dss.client.cache.values import Entry
from dss.client.client import Client, connect
from dss.client.clock import clock_s
from dss.client.errors import Closed, DeadlockError, LockTimeout
from dss.client.locks.election import Election, Leader
from dss.client.locks.handles import LockHandle, RwLock
from dss.client.locks.held import Guard, Held, LockLost
from dss.client.locks.sessions import Session
from dss.client.queues.batches import Result
from dss.client.queues.consumer import Consumer
from dss.client.queues.messages import DeadLetter, Message, PeekedMessage
from dss.client.queues.new_messages import NewMessage
from dss.client.queues.queue import Queue
from dss.client.queues.snooze import Snooze
from dss.client.queues.task_status import (
    Cancellations,
    Children,
    RelatedTask,
    StepStatus,
    TaskStatus,
)
from dss.client.rate import Rate
from dss.client.worker.errors import Reject, Retry, TaskFailed, TaskGone
from dss.client.worker.hooks import TaskCall
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.progress import report_progress
from dss.client.worker.stored_schedules import Schedules, StoredSchedule
from dss.client.worker.worker import Task, Worker, Workflow
from dss.client.worker.workflows.errors import RunCancelled
from dss.client.worker.workflows.run import Run

__all__ = [
    "Cache", "Cancellations", "Children", "Client", "Closed", "Conflict", "Consumer", "CorruptData",
    "DeadLetter", "DeadlockError", "DssError", "Election", "Entry", "Forbidden", "Guard", "Held",
    "Indeterminate", "Invalid", "Leader", "LockHandle", "LockLost", "LockTimeout", "Message",
    "NewMessage", "NoQuorum", "NotFound", "Overloaded", "PeekedMessage", "PreparedCall", "Queue",
    "Rate", "Reject", "RelatedTask", "Result", "Retry", "Run", "RunCancelled", "RwLock",
    "Schedules", "Session", "Snooze", "StepStatus", "StoredSchedule", "Task", "TaskCall",
    "TaskFailed", "TaskGone", "TaskState", "TaskStatus", "TooLarge", "Unauthenticated",
    "Unavailable", "Worker", "Workflow", "WrongRole", "cached", "clock_s", "connect",
    "report_progress",
]  # fmt: skip

escapes.escape_client_logs()

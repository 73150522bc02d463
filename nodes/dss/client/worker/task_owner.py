"""What the sending side needs from a worker and its tasks, so that it imports neither class."""

from collections.abc import Mapping
from typing import Any, Protocol

from dss.client.worker.options import WorkerOptions
from dss.client.worker.tasks import RetryPolicy


class TaskOwner(Protocol):
    """The worker with which a task is registered."""

    queue: str
    _framework: Any
    _options: WorkerOptions
    _outboxes: list[Any]

    @property
    def _tasks(self) -> Mapping[str, OwnedTask]: ...

    def _on_queue_created(self, name: str) -> None: ...

    def _check_idle(self) -> None: ...


class OwnedTask(Protocol):
    """A registered task, with the options of its `with_options`."""

    name: str
    retry_policy: RetryPolicy
    _default: TaskOwner
    _options: Mapping[str, Any]
    _send_options: Mapping[str, Any]
    _kind: str

    @property
    def queue(self) -> str: ...

    def _new_id(self) -> str: ...

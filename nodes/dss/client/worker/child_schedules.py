"""Hands a schedule from a child process to the worker's parent process, which runs all schedules.

A child can be replaced at any time, so it cannot run a schedule itself. All children share one
datagram socket. For each schedule, a child sends one end of a new connection through it, and the
connection carries the request and the response. A child that is killed thus blocks no other.
"""

import asyncio
import pickle
import socket
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from typing import Any, Final

from dss.base.errors import Indeterminate, Invalid
from dss.base.tasks import TaskSet
from dss.client.queues.consumer import reason_of
from dss.client.worker.schedules import Schedule
from dss.client.worker.sending import SendableTask

RESPONSE_S: Final = 10.0
"""How long a child waits for its parent, which responds at once unless it is stalled or gone."""


class ChildSchedules:
    """Create it on the parent's event loop, before the first fork.

    Args:
        tasks: the worker's tasks, by name.
        add: starts a schedule in the parent, or raises Invalid.
    """

    def __init__(
        self, tasks: Mapping[str, SendableTask[..., Any]], add: Callable[[Schedule], None]
    ) -> None:
        self._tasks = tasks
        self._add = add
        self._requests = TaskSet()
        self._parent_end, self._child_end = socket.socketpair(type=socket.SOCK_DGRAM)
        self._parent_end.setblocking(False)
        self._child_end.settimeout(RESPONSE_S)
        asyncio.get_running_loop().add_reader(self._parent_end, self._accept)

    def hand_over(self, schedule: Schedule) -> None:
        """Start a schedule from a child. Raise Invalid if the parent refuses it."""
        name, task, *details = schedule
        try:
            request = pickle.dumps((name, task.name, task.queue, task._options, details))  # noqa: SLF001
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise Invalid(
                f"schedule {name!r} cannot be passed to the worker's parent process ({error}): "
                "add it before the worker starts"
            ) from None
        own, passed = socket.socketpair()
        try:
            with own, passed, own.makefile("rb") as responses:
                own.settimeout(RESPONSE_S)
                socket.send_fds(self._child_end, [b"\0"], [passed.fileno()])
                own.sendall(request)
                own.shutdown(socket.SHUT_WR)
                refusal = responses.readline().decode().strip()
        except OSError as error:
            raise Indeterminate(
                f"schedule {name!r}: the worker's parent process did not respond ({error})"
            ) from None
        if refusal:
            raise Invalid(refusal)

    async def end(self) -> None:
        """Accept no further schedules."""
        asyncio.get_running_loop().remove_reader(self._parent_end)
        self._parent_end.close()
        self._child_end.close()
        await self._requests.stop()

    def _accept(self) -> None:
        with suppress(BlockingIOError):
            _, descriptors, _, _ = socket.recv_fds(self._parent_end, 1, 1)
            for descriptor in descriptors:
                self._requests.spawn(self._respond(socket.socket(fileno=descriptor)))

    async def _respond(self, connection: socket.socket) -> None:
        """Respond with one line: the reason for a refusal, or nothing."""
        reader, writer = await asyncio.open_unix_connection(sock=connection)
        with closing(writer):
            refusal = ""
            try:
                async with asyncio.timeout(RESPONSE_S):
                    self._add(self._decode(await reader.read()))
            except Invalid as error:
                refusal = error.message
            except Exception as error:
                refusal = f"the worker's parent process did not get a schedule: {reason_of(error)}"
            writer.write(" ".join(refusal.splitlines()).encode() + b"\n")

    def _decode(self, request: bytes) -> Schedule:
        name, task_name, queue, options, details = pickle.loads(request)  # noqa: S301 - our child's
        if task_name not in self._tasks:
            raise Invalid(
                f"schedule {name!r}: the worker's parent process sends the runs, and has no task "
                f"{task_name!r}: register the task before the worker starts"
            )
        task = self._tasks[task_name]._copy_with({**options, "queue": queue})  # noqa: SLF001
        return Schedule(name, task, *details)

"""Decides which messages are the application's tasks and can move, whichever broker holds them."""

import re
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final, NamedTuple

import kombu
from celery import states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend

from dss.base.errors import Unavailable
from dss.base.limits import MESSAGE_PRIORITY_MAX
from dss.celery.envelope import Envelope
from dss.celery.transfer import outcomes
from dss.celery.transfer.workers import Workers

_TEMPORARY_QUEUE: Final = re.compile(r"(bcast\.)?[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The name that Celery generates for a `Broadcast` queue, or for one of `rpc://` results."""


class Candidate(NamedTuple):
    """A message in a queue of the old broker."""

    queue: str
    envelope: Envelope | None
    """None if the message is unreadable."""
    is_routed: bool
    """True if the message's exchange and routing key lead to this queue."""
    is_nested: bool = False
    """True if the queue's full name also fits another key prefix or namespace."""


class Selection:
    """The tasks that one move covers."""

    def __init__(self, app: Any, queues: Collection[str] | None, new_workers: Workers) -> None:
        self._app = app
        self._chosen = queues
        self._new_workers = new_workers
        self.named = set(queues or app.amqp.queues)
        """The queues that the user or the application's settings name."""
        events = re.escape(app.conf.event_queue_prefix)
        self._internal = re.compile(rf"\.pidbox$|(^|/)((celeryev|{events})\.|dss\.bindings$)")

    def includes(self, queue: str) -> bool:
        """Return True if the report covers the queue."""
        return queue in self._chosen if self._chosen else not self._internal.search(queue)

    def obstacle(self, candidate: Candidate) -> str:
        """Return the outcome of a message that must stay, or "" for a task that can move."""
        queue, envelope = candidate.queue, candidate.envelope
        is_task = envelope is not None and envelope.task_id is not None
        if queue not in self.named:
            if candidate.is_nested and not candidate.is_routed:
                return outcomes.OTHER_APPLICATION
            if _TEMPORARY_QUEUE.fullmatch(queue) and (queue.startswith("bcast.") or not is_task):
                return outcomes.TEMPORARY
        if envelope is None or not is_task:
            return outcomes.UNREADABLE
        if queue not in self.named and not (candidate.is_routed and self._is_own(queue, envelope)):
            return outcomes.NOT_OWN
        return outcomes.IN_CHORD if self._is_in_chord(envelope) else ""

    def _is_own(self, queue: str, envelope: Envelope) -> bool:
        """Return True if a task in an undeclared queue belongs to the application."""
        app, name = self._app, str(envelope.headers["task"])
        # Every application registers Celery's built-in tasks.
        is_known = name in app.tasks or name.startswith(f"{app.main}.")
        if is_known and not name.startswith("celery."):
            return True
        with suppress(Exception):  # A router is the application's code.
            if app.amqp.router.route({}, name)["queue"].name == queue:
                return True
        return queue in self._new_workers.queues

    def _is_in_chord(self, envelope: Envelope) -> bool:
        """Return True if the task may be part of a chord, whose state is in the old backend."""
        if envelope.headers["task"] == "celery.chord_unlock":
            return True
        try:
            accept = kombu.serialization.prepare_accept_content(self._app.conf.accept_content)
            workflow = kombu.Message(accept=accept, **envelope._asdict()).decode()[2]
            steps = [workflow, *(step["options"] for step in workflow.get("chain") or ())]
            return any(step.get("chord") for step in steps)
        except Exception:  # A serializer can raise anything.
            return bool(envelope.headers.get("group"))

    def is_revoked(self, envelope: Envelope) -> bool:
        """Return True if the old result backend records that the task is revoked."""
        try:
            backend = self._app.backend
            if isinstance(backend, DisabledBackend | RPCBackend) or not backend.persistent:
                return False
            return bool(backend.get_state(envelope.task_id) == states.REVOKED)
        except Exception as error:  # Each backend has its own errors.
            raise Unavailable(
                "the result backend, which records revoked tasks, has failed with "
                f"{type(error).__name__}: {error}"
            ) from None


def priority_of(envelope: Envelope) -> int:
    """Return a message's priority as kombu reads it: 0 if it is missing or malformed."""
    try:
        return min(max(int(envelope.properties["priority"]), 0), MESSAGE_PRIORITY_MAX)
    except KeyError, OverflowError, TypeError, ValueError:
        return 0


def prepared(channel: Any, envelope: Envelope, priority: int, **properties: str) -> Any:
    """Return a copy of a message for the channel of the new broker."""
    return channel.prepare_message(
        envelope.body, priority, envelope.content_type, envelope.content_encoding,
        envelope.headers, {**envelope.properties, **properties, "priority": priority},
    )  # fmt: skip

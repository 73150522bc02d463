"""Checks both brokers, and runs the move in the direction that they call for."""

import logging
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from dss.base.errors import Conflict, Invalid
from dss.celery.settings import DRIVER
from dss.celery.transfer import outcomes, target
from dss.celery.transfer.from_redis import FromRedis
from dss.celery.transfer.redis_broker import RedisBroker
from dss.celery.transfer.selection import Selection
from dss.celery.transfer.to_redis import ToRedis
from dss.celery.transfer.workers import Workers

_STILL_CONSUMED: Final = (
    "a process still consumes from the old broker, such as a worker that is stopping or has no "
    "remote control, and its tasks may send others. Run the command again once it has exited. If "
    "it is no worker of this application, add --force"
)
_log = logging.getLogger("dss.celery")


@dataclass(frozen=True)
class Request:
    """The arguments of `dss move-tasks`."""

    target: target.Target
    queues: Collection[str] | None = None
    force: bool = False


def move(app: Any, request: Request, report: outcomes.Report) -> None:
    """Move the tasks of the app's broker, and report the outcome of each message.

    Raises:
        Conflict: a worker still uses the old broker.
        Invalid: the settings do not fit a broker. Nothing has moved.
    """
    _Move(app, request, report).run()


class _Move:
    def __init__(self, app: Any, request: Request, report: outcomes.Report) -> None:
        self._app = app
        self._request = request
        self._report_outcome = report
        with app.connection_for_read() as old:
            self._connect_new = partial(request.target.connection, old)
        self._old_workers = Workers(app, app.connection_for_read)
        self._new_workers = Workers(app, self._connect_new)
        self._selection = Selection(app, request.queues, self._new_workers)
        self._filled_queues: set[str] = set()

    def run(self) -> None:
        with self._app.connection_for_read() as old, self._connect_new() as new:
            old.ensure_connection(max_retries=1)
            new.ensure_connection(max_retries=1)
            direction = self._to_redis if old.transport.driver_type == DRIVER else self._from_redis
            is_consumed = direction(old.default_channel, new.default_channel)
        if self._filled_queues and (unread := self._filled_queues - self._new_workers.queues):
            _log.warning(
                "No worker of the new broker reported the queues %s. Start one. If --to or "
                "--to-options was wrong, move their tasks back",
                sorted(unread),
            )
        if is_consumed and not self._request.force:
            raise Conflict("leased", _STILL_CONSUMED)

    def _report(self, queue: str, outcome: str, count: int) -> None:
        if count and outcome == outcomes.MOVED:
            self._filled_queues.add(queue)
        self._report_outcome(queue, outcome, count)

    def _to_redis(self, old_channel: Any, new_channel: Any) -> bool:
        """Move the tasks. Return True if the old broker still has a consumer."""
        new = RedisBroker(new_channel)
        self._request.target.check_redis(new)
        self._refuse_workers()
        target.adopt_priority_steps(new, self._new_workers)
        transfer = ToRedis(old_channel, new, self._selection, self._report, self._request.force)
        transfer.move(has_default_priority=self._app.conf.task_default_priority is not None)
        # A consumer that exits during the second pass could leave a task that the pass has missed.
        is_consumed = transfer.has_consumers()
        transfer.report_remainder()
        return is_consumed

    def _from_redis(self, old_channel: Any, new_channel: Any) -> bool:
        """Move the tasks. Return True if the old broker may still have a consumer."""
        old = RedisBroker(old_channel)
        _check_old_settings(old)
        self._request.target.check_dss(new_channel)
        self._refuse_workers()
        responding = len(self._old_workers.queues_by_name)
        # A busy or paused worker does not respond, but still subscribes to commands.
        if old.count_subscribers(self._app.control.mailbox.exchange.name) > responding:
            raise _in_use("an unresponsive worker (see Redis's CLIENT LIST TYPE pubsub)")
        has_remote_control = bool(self._app.conf.worker_enable_remote_control)
        transfer = FromRedis(old, new_channel, self._selection, self._report, self._request.force)
        transfer.move(has_remote_control=has_remote_control and not responding)
        readers = old.count_readers()
        transfer.report_remainder()
        if readers is not None and readers <= responding:
            return False
        if has_remote_control and (readers is None or old.other_prefixes):
            # A running worker would have responded, and the readers may be another application's.
            _log.warning(
                "Check that each old worker has exited. One that is stopping is not visible"
            )
            return False
        return True

    def _refuse_workers(self) -> None:
        """Raise Conflict if a responding worker may run the selected tasks."""
        chosen = self._request.queues
        for name, queues in self._old_workers.queues_by_name.items():
            # After `cancel_consumer`, a worker has no queues, but still runs the tasks it holds.
            if not chosen or not queues or not queues.isdisjoint(chosen):
                raise _in_use(f"the worker {name!r}")


def _in_use(worker: str) -> Conflict:
    message = f"{worker} still uses the old broker, so tasks could run twice. Stop it first"
    return Conflict("leased", message)


def _check_old_settings(old: RedisBroker) -> None:
    """Raise or warn if Redis shows that its workers had other transport options."""
    if old.bound_queues:
        return
    if old.has_other_separator:
        raise Invalid(
            "the queues in Redis have another `sep` than the application's "
            "broker_transport_options. Run the command with the old workers' settings"
        )
    if old.other_prefixes:
        _log.warning(
            "Redis has no queue with the global_keyprefix %r, but has some with %s. Check that "
            "these are the old workers' settings",
            old.prefix, sorted(old.other_prefixes)[:5],
        )  # fmt: skip

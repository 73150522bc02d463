"""The commands that cancel tasks. The nodes complete a cancellation, and notify the callers."""

import argparse
import time
from typing import Any, Final

from dss.base.errors import EXIT_FAILED, EXIT_TRY_AGAIN, EXIT_USAGE
from dss.base.limits import SWEEP_WAIT_MS, WAIT_MS_MAX
from dss.base.task_states import UNFINISHED, TaskState
from dss.cli.common.confirmation import should_ask
from dss.cli.common.http import CliError, Problem
from dss.cli.common.output import Output
from dss.cli.common.suggestions import command
from dss.cli.queues.nodes import QueueClient, warn, with_retries
from dss.cli.queues.peek import search_query
from dss.cli.queues.previews import confirm_operation
from dss.cli.queues.task_status import LOOKUP_WAIT_MS, Status, ending, is_run, subject, unknown_task

START_REPORT_S: Final = 2.0
"""How long a worker may need to report that it has started a prefetched task."""
POLL_S: Final = 0.1
_CONDITIONS: Final = ("name", "key", "state", "search")


def cancel(args: argparse.Namespace) -> int:
    """Cancel one task, or all that match. Fail unless they have ended as cancelled."""
    given = {name: getattr(args, name) for name in _CONDITIONS}
    conditions = {name: value for name, value in given.items() if value is not None}
    is_many = bool(conditions or args.substring)
    if (args.id is not None) + is_many + args.all != 1 or (args.by and args.id is None):
        usage = "give either ID, or --all, or any of --name, --key, --state and --search"
        raise CliError(usage, EXIT_USAGE, "invalid")
    return _cancel_many(args, conditions) if args.id is None else _cancel_one(args, None)


def cancel_waiting(args: argparse.Namespace) -> int:
    """Cancel a task, unless it has started."""
    return _cancel_one(args, TaskState.WAITING)


def interrupt(args: argparse.Namespace) -> int:
    """Cancel a task, if it is running."""
    deadline_s = time.monotonic() + START_REPORT_S
    while True:
        try:
            return _cancel_one(args, TaskState.RUNNING)
        except Problem as problem:
            # A task that has just started still counts as waiting.
            if problem.code != "not_running" or time.monotonic() >= deadline_s:
                raise
        time.sleep(POLL_S)


def _cancel_one(args: argparse.Namespace, state: TaskState | None) -> int:
    try:
        status = _request_until_ended(args, state)
    except Problem as problem:
        _add_advice(args, problem)
        raise
    # These two fields are for clients of 0.4.0.
    shown = {name: status[name] for name in status if name not in ("notifications", "result_key")}
    if status["state"] != TaskState.CANCELLED:
        Output(args.json).show(shown)
        raise _not_cancelled(args, status)
    Output(args.json).show(shown, f"{subject(args, status)} is cancelled")
    if status.get("ends_workflow"):
        warn("the rest of the task's chain or chord does not run")
    if reason := status.get("not_notified"):
        warn(f"a caller that waits for the result is not notified: {reason}")
    return 0


def _request_until_ended(args: argparse.Namespace, state: TaskState | None) -> Status:
    """Return the task's status. Only a long --wait or a failover needs a second request."""
    client = QueueClient(args)
    deadline_s = time.monotonic() + args.wait

    def request() -> Status:
        wait_ms = _wait_ms(deadline_s)
        # A node of 0.4.0 refuses `state`, even if it is null. It would not notify the callers.
        body = {"id": args.id, "by": args.by, "state": state, "wait_ms": wait_ms}
        timeout_ms = wait_ms + LOOKUP_WAIT_MS
        response = client.request("POST", args.queue, "/tasks/cancel", body, timeout_ms)
        return dict(response.json(exact=True))

    while True:
        status = with_retries(request, deadline_s)
        has_ended = status["state"] not in UNFINISHED
        if has_ended or "uninterruptible" in status or time.monotonic() >= deadline_s:
            return status
        state = None  # The cancellation was accepted, whatever the task's state is now.


def _wait_ms(deadline_s: float) -> int:
    return round(min(max(0, 1_000 * (deadline_s - time.monotonic())), WAIT_MS_MAX))


def _add_advice(args: argparse.Namespace, problem: Problem) -> None:
    """Name the command that would have cancelled the task."""
    stop = command(args, "task", "cancel", args.queue, args.id)
    advice = {
        "started": f"task {args.id} is running. To stop it: {stop}",
        "not_running": f"task {args.id} is not running. To cancel it: {stop}",
        "ambiguous_id": f"{args.id} is the id of a task, and of another task's message. Add "
        "--by task or --by message",
    }
    if problem.code in advice:
        problem.args = (f"nothing was changed: {advice[problem.code]}",)


def _not_cancelled(args: argparse.Namespace, status: Status) -> CliError:
    if status["state"] == TaskState.UNKNOWN:
        return unknown_task(args)
    if status["state"] not in UNFINISHED:
        return CliError(f"not cancelled: {ending(args, status)}", EXIT_FAILED, "already_ended")
    if reason := status.get("uninterruptible"):
        message = f"{subject(args, status)} is still running, and cannot be interrupted: {reason}"
        return CliError(message, EXIT_FAILED, "uninterruptible")
    follow = command(args, "task", "watch", args.queue, args.id)
    if is_run(status):
        message = (
            f"{subject(args, status)} is cancelled, and still cleans up. To follow it: {follow}"
        )
        return CliError(message, EXIT_TRY_AGAIN, "not_ended")
    return CliError(
        f"the worker of {subject(args, status)} has not given it up within {args.wait:g} s, so it "
        f"may still succeed. To see how it ends: {follow}",
        EXIT_TRY_AGAIN,
        "not_ended",
    )


def _cancel_many(args: argparse.Namespace, conditions: dict[str, str]) -> int:
    wait_ms = min(round(1_000 * args.wait), WAIT_MS_MAX)
    body = conditions | {"substring": args.substring, "all": args.all, "wait_ms": wait_ms}
    search_query(args)  # This refuses --substring without --search.
    if should_ask(args):
        words = " ".join(f"--{name} {value}" for name, value in conditions.items())
        matching = words and f" that match {words}"
        question = f'cancel all unfinished tasks and messages of queue "{args.queue}"{matching}?'
        substring = "true" if args.substring else None
        confirm_operation(args, question, "cancel", substring=substring, **conditions)
    # It is not retried, because a second request would also cancel tasks that were sent later.
    client = QueueClient(args)
    counts = client.request("POST", args.queue, "/tasks/cancel-many", body, SWEEP_WAIT_MS).json()
    Output(args.json).show(counts, f"{_tasks(counts['cancelled'])} cancelled")
    _warn_about(counts)
    if count := counts.get("escaped"):
        message = f"not cancelled: {_tasks(count)} retried in another queue. Cancel there too"
        raise CliError(message, EXIT_FAILED, "retry_escaped")
    if counts["cancelling"]:
        running = command(args, "queue", "running", args.queue)
        raise CliError(
            f"{_tasks(counts['cancelling'])} did not stop in time, and may still succeed, but "
            f"will not be retried. To list them: {running}",
            EXIT_TRY_AGAIN,
            "not_ended",
        )
    return 0


def _warn_about(counts: dict[str, Any]) -> None:
    if count := counts["finished"]:
        warn(f"{_tasks(count)} ended in another way first")
    if count := counts["ended_workflows"]:
        warn(f"the rest of the chains or chords of {_tasks(count)} does not run")
    if count := counts["not_notified"]:
        warn(f"the callers of {_tasks(count)} are not notified: {counts['not_notified_reason']}")


def _tasks(count: int) -> str:
    return f"{count:,} task{'s' * (count != 1)}"

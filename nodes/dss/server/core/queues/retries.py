"""Keeps the retried attempts of a Django task, because its `TaskResult` lists each of them.

They travel in the report of the message's last failure, and then in its record. Dead letters and
the history omit them, so that their equal reports are still stored only once.
"""

from typing import Final

from msgspec.structs import replace

from dss.base.limits import RETRIES_KEPT, TRACEBACK_CHARS_MAX
from dss.server.core.queues.records import Failure, Record
from dss.server.core.queues.reports import NO_REPORT, FailureReport, RetriedAttempt

_TRACEBACKS_CHARS_MAX: Final = 2 * TRACEBACK_CHARS_MAX
"""Beyond this total, the older attempts keep only their reason. This is a replicated rule."""


def retries_of(report: FailureReport | None) -> tuple[RetriedAttempt, ...]:
    return report.retries if report else ()


def with_attempt(
    record: Record, cause: int, reason: str, report: FailureReport | None
) -> FailureReport:
    """Return the report of a row's failed attempt, with that attempt and the earlier ones."""
    report = report or NO_REPORT
    attempt = RetriedAttempt(
        record.tries, record.started_at_ms, report.host, report.pid, cause, reason,
        report.exception, report.traceback,
    )  # fmt: skip
    attempts = [*retries_of(record.failure.report), attempt]
    if len(attempts) > RETRIES_KEPT:
        del attempts[1]  # The first one has the task's start.
    chars = 0
    for position in reversed(range(len(attempts))):
        chars += len(attempts[position].traceback)
        if chars > _TRACEBACKS_CHARS_MAX:
            attempts[position] = replace(attempts[position], traceback="")
    return replace(report, retries=tuple(attempts))


def with_retries_of(earlier: Failure, failure: Failure) -> Failure:
    """Return the last failure of an ending row, with the attempts that the row has kept."""
    if not (retries := retries_of(earlier.report)):
        return failure
    return replace(failure, report=replace(failure.report or NO_REPORT, retries=retries))


def without_retries(report: FailureReport | None) -> FailureReport | None:
    if report is None or not report.retries:
        return report
    report = replace(report, retries=())
    return None if report == NO_REPORT else report

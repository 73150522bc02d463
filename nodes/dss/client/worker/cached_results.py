"""Reads the outcomes that workers of 0.4.0 store in the cache, under their messages' ids."""

from collections.abc import Mapping
from typing import Any

import msgspec

from dss.base.task_formats import CANCELLED_REASON, worker_result_key
from dss.base.task_states import TaskState
from dss.client.client import Client


class _Outcome(msgspec.Struct, frozen=True):
    finished_s: float
    value: Any = None
    error: str | None = None
    hints: Any = None


def may_be_cached(response: Mapping[str, Any]) -> bool:
    """Return True if the cache may know more about a task's end than the node's response."""
    state = response["state"]
    if state == TaskState.SUCCEEDED:
        return response.get("result_missing") == "not_stored"
    if state == TaskState.FAILED:
        return not response.get("error")
    return state in (TaskState.UNKNOWN, TaskState.ACKNOWLEDGED)


async def with_cached_outcome(
    client: Client, queue: str, message_id: str, response: dict[str, Any]
) -> dict[str, Any]:
    """Return a node's response, completed from the cache as if its record had the outcome."""
    entry = await client.cache.entry(worker_result_key(queue, message_id), type=_Outcome)
    if entry is None:
        return response
    outcome: _Outcome = entry.value
    ended = {"ended_at_ms": round(1_000 * outcome.finished_s), **response, "id": message_id}
    # A withheld value is stored with an error, although its task has succeeded.
    if outcome.error is None or (isinstance(outcome.hints, dict) and "refusal" in outcome.hints):
        result = {"value": outcome.value, "hints": outcome.hints}
        return ended | {"state": TaskState.SUCCEEDED, "result": result}
    if response["state"] not in (TaskState.UNKNOWN, TaskState.FAILED):
        return response  # A redrive has outdated the failure.
    if outcome.error == CANCELLED_REASON:
        return ended | {"state": TaskState.CANCELLED}
    return ended | {"state": TaskState.FAILED, "error": {"message": outcome.error}}

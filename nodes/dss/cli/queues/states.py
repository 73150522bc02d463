"""The words for the states of tasks and messages in text output. JSON has the API's own values."""

from typing import Any, Final

from dss.base.task_states import TaskState
from dss.cli.common.output import BAD, GOOD, PENDING, Styled

_COUNTS: Final = {
    "ready": "waiting (ready)",
    "delayed": "waiting (delayed)",
    "behind": "waiting (behind)",
    "leased": "running",
    "dead": "failed",
}
_STYLES: Final[dict[str, str]] = {
    TaskState.RUNNING: GOOD,
    TaskState.SUCCEEDED: GOOD,
    TaskState.WAITING: PENDING,
    TaskState.FAILED: BAD,
}


def count_label(field: str) -> str:
    """Return the label for a field of a queue's statistics."""
    return _COUNTS.get(field, field)


def state_cell(state: str, *notes: str | None) -> Styled:
    """Format a state with its notes, such as `waiting (retry, 12 s)`."""
    text = ", ".join(filter(None, notes))
    return Styled(f"{state} ({text})" if text else state, _STYLES.get(state, ""))


def waiting_reason(item: dict[str, Any]) -> str | None:
    """Return the short reason why a task or message waits, if the node has given one."""
    return str(item["waiting"]["reason"]).replace("_", " ") if item.get("waiting") else None

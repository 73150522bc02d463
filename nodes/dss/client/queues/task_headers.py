"""The headers that give a message its task's id and kind (base/task_ids.py)."""

from collections.abc import Mapping
from typing import Final

from dss.base.journals import PARENT_HEADER
from dss.base.task_formats import OUTBOX_HEADER, OUTBOX_HOLD_HEADER, OUTBOX_SETTINGS_HEADER
from dss.base.task_ids import ID_HEADER, KIND_HEADER, RETRY_HEADER

_OF_ANOTHER_TASK: Final = (
    RETRY_HEADER,
    PARENT_HEADER,
    OUTBOX_HEADER,
    OUTBOX_HOLD_HEADER,
    OUTBOX_SETTINGS_HEADER,
)


def task_headers(
    task_id: str, kind: str, headers: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return a new task's headers.

    Args:
        task_id: the id, as `fitting_id` returns it.
        kind: the `header` of the task's `TaskKind`.
        headers: the application's own. A task may pass on those of its own message, so whatever
            identifies a task in them is replaced.
    """
    if not headers:
        return {ID_HEADER: task_id, KIND_HEADER: kind}
    result = {**headers, ID_HEADER: task_id, KIND_HEADER: kind}
    for name in _OF_ANOTHER_TASK:
        result.pop(name, None)
    return result

"""The format of the result of a `Worker` or Django task, which its ack stores in the record."""

from collections.abc import Mapping
from typing import Any

import msgspec

from dss.base.limits import BODY_BYTES_MAX
from dss.client.json_text import json_text
from dss.client.worker.tasks import TaskBase


class StoredValue(msgspec.Struct, frozen=True):
    """What a task has returned."""

    value: Any = None
    hints: Any = None
    """What restores the types of `value`, or why they cannot be restored."""
    call: Any = None
    """The call of a Django task, because a record with a result no longer has its message."""


decode_stored = msgspec.json.Decoder(StoredValue).decode


def outcome_of(
    task: TaskBase[..., Any], value: Any, fields: Mapping[str, Any] | None = None
) -> msgspec.Raw:
    """Encode a task's result. Raise TypeError or ValueError if JSON cannot carry its value.

    Args:
        fields: further fields of `StoredValue`. They are omitted if the result would be too large,
            so that a task with large arguments does not fail after it has run.
    """
    data, hints = task.encode_result(value)
    result = {"value": data}
    if hints is not None:
        result["hints"] = msgspec.to_builtins(hints)  # `json_text` checks plain JSON much faster.
    if fields and len(text := json_text({**result, **fields}, "value")) <= BODY_BYTES_MAX:
        return msgspec.Raw(text)
    return msgspec.Raw(json_text(result, "value"))


def stored_value(response: Mapping[str, Any]) -> StoredValue | None:
    """Return the result in a response to `task.result`, if it has one.

    Raises:
        msgspec.ValidationError: a consumer in another language has stored something else.
    """
    if "result_json" in response:
        return decode_stored(response["result_json"])
    if "result" in response:
        return msgspec.convert(response["result"], StoredValue)
    return None

"""Encodes a signal for a workflow's run, and sends it."""

import secrets
from collections.abc import Mapping
from typing import Any

import msgspec

from dss.base.errors import Invalid, TooLarge
from dss.base.limits import BODY_BYTES_MAX, STEP_NAME_CHARS_MAX
from dss.client.queues.requests import QueueRequests
from dss.client.typed_values import codec


def check_name(name: str, subject: str, error: type[Invalid]) -> None:
    """Raise `error` unless a text can be the name of a step or a signal."""
    if not (isinstance(name, str) and 0 < len(name) <= STEP_NAME_CHARS_MAX and name.isprintable()):
        raise error(
            f"a {subject}'s name is a string of 1 to {STEP_NAME_CHARS_MAX} printable characters, "
            f"not {name!r:.60}"
        )


def signal_arguments(name: str, value: Any, dedup_id: str | None) -> dict[str, Any]:
    """Return the arguments of `run.signal`, except those that name the run.

    Raises:
        Invalid, TooLarge: no workflow could receive the signal as it was sent.
        TypeError, ValueError: the value has no JSON form.
    """
    check_name(name, "signal", Invalid)
    text, hints = codec.encode_untyped(value)
    if hints is not None and hints.refusal:
        raise Invalid(f"signal {name!r}: its value would arrive changed: {hints.refusal}")
    if len(text) > BODY_BYTES_MAX:
        raise TooLarge(
            f"signal {name!r}: its value has {len(text):,} bytes as JSON, and at most "
            f"{BODY_BYTES_MAX:,} are allowed. Store it elsewhere, and send a reference",
            limit=BODY_BYTES_MAX,
        )
    # With a `dedup_id`, the client retries the request after an unknown outcome.
    dedup_id = secrets.token_urlsafe(12) if dedup_id is None else dedup_id
    args = {"signal": name, "value_json": text.decode(), "dedup_id": dedup_id}
    return args if hints is None else args | {"hints": msgspec.to_builtins(hints)}


async def send_signal(
    queue: QueueRequests, run: Mapping[str, str], signal: Mapping[str, Any]
) -> None:
    """Send the result of `signal_arguments` to the run that `id`, and possibly `name`, select."""
    await queue.call("run.signal", {**run, **signal})

"""The status of a resource whose only condition is Ready: a backup, a queue or a user. No I/O."""

from collections.abc import Sequence
from typing import NamedTuple

from dss_operator.state import Object, condition_of, timestamp


class State(NamedTuple):
    """The reason and message of the Ready condition."""

    reason: str
    message: str


def state_of(status: Object) -> State:
    ready = condition_of(status, "Ready")
    return State(ready.get("reason", ""), ready.get("message", ""))


def with_state(
    status: Object, state: State, generation: int, now: float, good: Sequence[str]
) -> Object:
    previous, holds = condition_of(status, "Ready"), str(state.reason in good)
    since = timestamp(now)
    ready = {
        "type": "Ready",
        "status": holds,
        **state._asdict(),
        "lastTransitionTime": previous["lastTransitionTime"]
        if previous.get("status") == holds
        else since,
        "observedGeneration": generation,
    }
    return status | {"observedGeneration": generation, "conditions": [ready]}

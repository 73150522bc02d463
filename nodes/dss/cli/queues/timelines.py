"""Formats the steps in the status of a workflow's run."""

from collections.abc import Iterator
from typing import Any, Final

from dss.cli.common.output import duration, escape_controls
from dss.cli.queues.times import local_time

Step = dict[str, Any]

_NAME_WIDTH_MAX: Final = 40
_CHILD_STATES: Final = ("succeeded", "failed", "cancelled", "unfinished")


def timeline_lines(steps: list[Step], earlier: int) -> Iterator[str]:
    """Yield a line for each step, followed by its error and its sample of children.

    All lines are indented, so that a step's name cannot pass for a fact of the status.
    """
    if earlier:
        yield f"  … {earlier:,} earlier step{'s' * (earlier != 1)}"
    names = [escape_controls(step["name"]) for step in steps]
    width = min(_NAME_WIDTH_MAX, max(map(len, names), default=0))
    for name, step in zip(names, steps, strict=True):
        columns = f"{name:<{width}}  {step['type']:<6}  {_state_of(step):<9}"
        yield "  ".join(["", columns, _time_of(step["started_at_ms"]), *_notes(step)])
        if error := step.get("error"):
            yield f"      error: {error}"
        if children := step.get("children"):
            yield from _child_lines(children)


def step_summary(step: Step) -> str:
    """Describe a step in one line."""
    error = [f"error: {step['error']}"] if step.get("error") else []
    return "  ".join([f'{step["type"]} "{step["name"]}": {_state_of(step)}', *_notes(step), *error])


def _state_of(step: Step) -> str:
    return str(step["state"]).replace("_", " ")


def _time_of(time_ms: int) -> str:
    return str(local_time(time_ms / 1_000))


def _notes(step: Step) -> Iterator[str]:
    if "ended_at_ms" in step:
        yield f"took {duration(max(0, step['ended_at_ms'] - step['started_at_ms']))}"
    elif "due_at_ms" in step:
        yield f"until {_time_of(step['due_at_ms'])}"
    if children := step.get("children"):
        counts = [f"{children[state]:,} {state}" for state in _CHILD_STATES if children[state]]
        yield f"children: {', '.join(counts) or 'none'}"


def _child_lines(children: dict[str, Any]) -> Iterator[str]:
    sample = children["sample"]
    width = max([len(str(child["index"])) for child in sample], default=0)
    for child in sample:
        # The queue precedes the id, as in the arguments of `dss task status`.
        columns = f"{child['index']:<{width}}  {child['state']:<10}"
        yield f"      child {columns}  {child['queue']} {child['id']}"
    if more := children["total"] - len(sample):
        yield f"      … {more:,} more"

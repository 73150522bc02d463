"""Replays the logs in tests/stored_logs, and compares with what their release computed."""

from typing import Any

import msgspec
from msgspec.structs import replace

from dss.base.levels import FEATURE_LEVEL
from dss.server.core.locks.machine import LockMachine
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import decode_payload
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.records import with_dead_headers
from dss.server.core.queues.snapshots import decode_state
from tools.stored_logs.model import StoredLog, apply_step, lowered

MACHINES = {"locks": LockMachine, "queues": lambda: QueueMachine(0), "metadata": MetaMachine}
INDEXES = ("messages", "dead", "history")


def check_replay(log: StoredLog, after: int = 0) -> None:
    """Replay a log from its start, or from the release's snapshot at index `after`."""
    with lowered(log.limits):
        machine = machine_at(log, after)
        for index, step in enumerate(log.steps[after:], after + 1):
            observed = apply_step(machine, index, step)
            assert observed == step.observed, (
                f"{log.name}, entry {index}: {step.payload!r}"
                f"\n  the release: {step.observed}\n  this code:   {observed}"
            )
        check_final_state(log, machine)


def check_follower(log: StoredLog) -> None:
    """Replay a partition's log as a restarted node does, without building any result."""
    with lowered(log.limits):
        machine = machine_at(log, 0)
        for index, step in enumerate(log.steps, 1):
            if step.payload:
                machine.replay(index, step.log_ms, machine.codec.decode(step.payload))
            else:
                apply_step(machine, index, step)
        check_final_state(log, machine)


def machine_at(log: StoredLog, index: int) -> Any:
    machine = MACHINES[log.kind]()
    if index:
        machine.restore(log.steps[index - 1].snapshot)
    return machine


def check_final_state(log: StoredLog, machine: Any) -> None:
    actual = state_after_upgrade(log, machine)
    expected = state_after_upgrade(log, machine_at(log, len(log.steps)))
    assert actual == expected, (
        f"{log.name}, final state:\n  the release: {expected}\n  this code:   {actual}"
    )


def state_after_upgrade(log: StoredLog, machine: Any) -> Any:
    """Raise the machine's level, because only then can it write a snapshot, and decode that."""
    level = machine.level
    machine.check_invariants()
    if machine.level < FEATURE_LEVEL:
        machine.set_level(len(log.steps) + 1, log.steps[-1].log_ms, FEATURE_LEVEL)
    machine.check_invariants()
    if log.kind != "queues":
        return msgspec.msgpack.decode(machine.snapshot())
    state = decode_state(machine.snapshot())
    queues = []
    for saved in state.queues:
        queue = machine.queue(saved.name)
        rows = {name: rows_of(machine, getattr(queue, name)) for name in INDEXES}
        # Format 3 does not store `ids_expired_ms`. It omits the expired ids instead.
        expired_ms = saved.ids_expired_ms if level > 3 else None
        queues.append(replace(saved, **rows, ids_expired_ms=expired_ms))
    return replace(state, queues=queues, payloads=len(state.payloads))


def rows_of(machine: QueueMachine, index: MessageIndex) -> list[Any]:
    """Return each row with its message, in a form that does not depend on the snapshot format.

    Format 3 has no blocks, and stores the headers of dead-lettering inside the payload.
    """
    rows = []
    for record in index.records():
        [payload] = machine.payloads.get([record.sequence])
        message = with_dead_headers(decode_payload(payload), record.failure.headers)
        failure = replace(record.failure, headers=None)
        rows.append((replace(record, failure=failure, failure_id=0), message))
    return rows

"""The simulated users of histories and cancellation. See users.py for how a user works."""

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from dss.server.core.queues.commands import (
    Ack,
    AckReceiptRanges,
    Cancel,
    Configure,
    Restore,
    TrimHistory,
)
from dss.server.core.queues.endings import ACK_OUTCOMES, ACKNOWLEDGED, Ending
from dss.server.core.queues.reports import FailureReport
from simulation.queueing.restore_users import with_entries
from simulation.queueing.users import User

if TYPE_CHECKING:
    from simulation.queueing.load import QueueWorkload

ENTRIES_MAX: Final = 60
"""The trimmers keep a history near this length, because the checks scan it repeatedly."""


def everyone(load: QueueWorkload) -> list[User]:
    return [canceller(load), canceller(load), trimmer(load), trimmer(load)]


def with_history(load: QueueWorkload, command: Any) -> Any:
    """Add the fields of histories to another user's command, most of the time."""
    rng = load.rng
    if isinstance(command, Configure):
        settings = replace(command.settings, history_ms=rng.choice([None, 1_000, 3_000, 60_000]))
        return replace(command, settings=settings)
    if isinstance(command, Restore):
        return with_entries(command)
    if isinstance(command, Ack | AckReceiptRanges) and rng.random() < 0.8:
        outcome = rng.choice([ACKNOWLEDGED, *ACK_OUTCOMES.values()])
        reason = rng.choice(["", "", f"error {rng.randrange(5)}"])
        report = FailureReport("trace" if reason else "", worker=f"worker {rng.randrange(2)}")
        return replace(command, ending=Ending(outcome, reason, rng.choice([None, report])))
    return command


def canceller(load: QueueWorkload) -> User:
    """Cancel messages in every state. Retry after a timeout, and at times without a reason."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 150.0
        queues = [queue for queue in load.model.queues.values() if queue.messages]
        if not queues:
            continue
        queue = rng.choice(queues)
        leased = [sequence for sequence, message in queue.messages.items() if message.leased]
        candidates = rng.choices([leased, queue.messages, queue.dead, queue.history], [8, 4, 1, 1])
        sequence = rng.choice(list(candidates[0] or queue.messages))
        command = Cancel(queue.name, sequence, leased=rng.random() < 0.85)
        for _ in range(3):
            status, body = yield command
            if status == 200 and not body.missing and (command.leased or not body.leased):
                load.record_cancelled(sequence)
            if status not in (503, 504) and rng.random() < 0.9:
                break
            yield rng.uniform(5.0, 100.0)


def trimmer(load: QueueWorkload) -> User:
    """Trim the histories by age and by size, and delete those that were turned off."""
    rng, model = load.rng, load.model
    while True:
        yield rng.expovariate(1.0) * 400.0
        queues = list(model.queues.values())
        if not queues:
            continue
        [queue] = rng.choices(queues, [1 + len(queue.history) for queue in queues])
        now_ms = model.clock.unix_ms(model.now_ms)
        until_ms = now_ms - (queue.settings.history_ms or 0)
        if queue.history and rng.random() < 0.2:  # Hit the boundary exactly.
            until_ms = rng.choice(list(queue.history.values())).ended_at_ms
        size = rng.choice([0, 1, 300]) + 100 * max(0, len(queue.history) - ENTRIES_MAX)
        command = TrimHistory(queue.name, max(0, until_ms), size)
        status, body = yield command
        while status == 200 and body.more:
            status, body = yield replace(command, size=body.until)

"""The estimate of how long the oldest ready message has waited."""

import random

import pytest

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.queues.commands import Ack, Configure, Message, QueueSettings, Receive, Send
from dss.server.core.queues.machine import QueueMachine

HOUR_MS = 3_600_000
STEP_MS = 2_000


@pytest.mark.parametrize("jitter_steps", [0, 3, 30])
@pytest.mark.parametrize("stalls", [False, True])
def test_delayed_messages_and_a_queue_that_never_drains__the_estimate_follows_the_real_wait(
    jitter_steps, stalls
):
    machine, rng = QueueMachine(0), random.Random(1)
    machine.set_level(0, 0, SERVED_LEVEL_MIN)
    machine.apply(1, 1, [Configure("q", 1, 1, QueueSettings())])
    due_ms = {}
    for step in range(1, 600):
        now_ms, delay_ms = step * STEP_MS, HOUR_MS + STEP_MS * rng.randint(0, jitter_steps)
        [(_, sent)] = machine.apply(1, now_ms, [Send("q", 1, (Message(b"", delay_ms=delay_ms),))])
        due_ms[sent.first] = now_ms + delay_ms
    longest_ms = 0
    for now_ms in range(HOUR_MS, HOUR_MS + 600 * STEP_MS, STEP_MS):
        machine.apply(1, now_ms, [])
        while machine.ready("q") > 2 and not (stalls and len(due_ms) < 300):
            [(_, [taken])] = machine.apply(1, now_ms, [Receive("q", 1)])
            machine.apply(1, now_ms, [Ack("q", ((taken.sequence, 1),))])
            del due_ms[taken.sequence]
        if machine.ready("q"):
            wait_ms = now_ms - min(due_ms.values())
            longest_ms = max(longest_ms, wait_ms)
            assert wait_ms <= now_ms - machine.ready_since_ms("q") <= 2 * longest_ms + 10_000
    assert (longest_ms > 300_000) == stalls

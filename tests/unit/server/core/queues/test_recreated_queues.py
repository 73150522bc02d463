"""What survives when a queue is created again, and what a queue remembers of its restores."""

import pytest
from machine_bench import Bench, deliveries_of

from dss.server.core.queues.commands import (
    Configure,
    Drop,
    Message,
    QueueSettings,
    Reject,
    Restore,
    RestoredMessage,
)
from dss.server.core.queues.restores import QUEUE_RESTORES_MAX

NEWER = Configure("jobs", 2, 2, QueueSettings())


@pytest.mark.parametrize("held", ["nothing", "ready", "delayed", "leased", "dead"])
def test_newer_incarnation__only_a_drop_deletes_messages(held):
    bench = Bench()
    if held != "nothing":
        bench.send(b"1", delay_ms=1_000 * (held == "delayed"))
    taken = bench.receive() if held in ("leased", "dead") else []
    if held == "dead":
        bench.do(Reject("jobs", deliveries_of(*taken)))
    if held != "nothing":
        before = bench.machine.snapshot()
        assert bench.do(NEWER)[0] == 409
        assert bench.machine.snapshot() == before
        bench.do(Drop("jobs", 1))
    assert bench.do(NEWER)[0] == 200
    assert (bench.machine.configured("jobs"), bench.machine.messages_held) == ((2, 2), 0)


@pytest.mark.parametrize("settings", [{}, {"fair": True}])
def test_restores__the_latest_are_remembered_without_a_time_limit(settings):
    bench, items = Bench(**settings), (RestoredMessage(Message(b"1"), 1),)
    commands = [Restore("jobs", 1, str(number), items) for number in range(QUEUE_RESTORES_MAX + 1)]
    assert all(bench.do(command)[1].added for command in commands)
    bench.now_ms += 10**10
    assert [bench.do(command)[1].added for command in (commands[1], commands[0])] == [0, 1]


@pytest.mark.parametrize(("sent_ms", "added"), [(1_000, 0), (999, 1)])
def test_restore__a_sequence_number_alone_does_not_identify_the_original(sent_ms, added):
    bench = Bench()
    bench.send(b"1")
    item = RestoredMessage(Message(b"1"), 1, original=(1, sent_ms))
    assert bench.do(Restore("jobs", 1, "id", (item,)))[1].added == added

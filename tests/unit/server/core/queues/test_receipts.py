"""Which receipt numbers a partition accepts."""

import msgspec
import pytest
from machine_bench import Bench, deliveries_of, spill

from dss.base.errors import Invalid
from dss.server.core.queues import commands as c
from dss.server.core.queues.codec import queue_codec
from dss.server.core.queues.receipts import SECRET_MIN
from dss.server.core.queues.receives import with_payload

ALICE, BOB = SECRET_MIN + 11, SECRET_MIN + 22
DONE = (200, c.Settled())
STALE = (200, c.Settled((0,)))

settlements = pytest.mark.parametrize(
    "settle",
    [
        lambda *delivery: c.Ack("jobs", (delivery,)),
        lambda sequence, number: c.AckReceiptRanges("jobs", ((sequence, 1, number),)),
        lambda *delivery: c.Nack("jobs", (delivery,)),
        lambda *delivery: c.Fail("jobs", (delivery,), 5, "why"),
        lambda *delivery: c.Reject("jobs", (delivery,)),
        lambda *delivery: c.Release("jobs", (delivery,)),
        lambda *delivery: c.Extend("jobs", (delivery,), 5),
    ],
    ids=["ack", "range ack", "nack", "fail", "reject", "release", "extend"],
)


def receive(bench, secret, count=1):
    return bench.do(c.Receive("jobs", count, secret=secret))[1]


@settlements
def test_lease_with_a_secret__accepts_no_other_number(settle):
    bench = Bench()
    bench.send(b"a", b"b")
    [mine], [other] = receive(bench, ALICE), receive(bench, BOB)
    for guess in (0, mine.deliveries, mine.token, other.receipt_number, ALICE + 1, 2**64 - 1):
        assert bench.do(settle(mine.sequence, guess)) == STALE
    assert bench.do(c.AckRanges("jobs", ((mine.sequence, 1),))) == STALE
    assert bench.do(settle(mine.sequence, ALICE)) == DONE


@settlements
def test_ended_lease__accepts_neither_its_secret_nor_0(settle):
    bench = Bench(visibility_ms=100)
    bench.send(b"a")
    receive(bench, ALICE)
    bench.now_ms += 100
    assert bench.do(settle(1, ALICE)) == bench.do(settle(1, 0)) == STALE
    [again] = receive(bench, BOB)
    assert (again.deliveries, bench.do(settle(1, ALICE))) == (2, STALE)


def test_one_ack_for_several_receives__checks_each_message():
    bench = Bench()
    bench.send(*[b"x"] * 9)
    taken = [*receive(bench, ALICE, 3), *receive(bench, 0, 3), *receive(bench, BOB, 3)]
    result = bench.do(c.AckReceiptRanges("jobs", ((2, 8, ALICE),)))
    assert result == (200, c.Settled((2, 3, 4, 5, 6, 7)))
    assert bench.do(c.Ack("jobs", deliveries_of(*taken))) == (200, c.Settled((1, 2)))
    assert bench.machine.length("jobs") == 0


def test_spilled_message__is_delivered_with_its_secret():
    bench = Bench()
    bench.send(b"a")
    payloads = spill(bench.machine)
    [taken] = receive(bench, ALICE)
    assert with_payload(taken, payloads[1]) == c.Delivered(
        1, 1, b"a", tries=1, token=1, secret=ALICE
    )


def test_restore_from_a_backup__ends_leases_that_have_secrets():
    bench = Bench()
    bench.send(b"a")
    receive(bench, ALICE)
    bench.machine.reset_for_restore(bench.now_ms, 1_000)
    [again] = receive(bench, BOB)
    assert (again.deliveries, again.tries) == (2, 1)
    assert bench.do(c.Ack("jobs", ((1, ALICE),))) == STALE


def test_range_ack__is_bounded():
    codec = queue_codec()
    args = msgspec.msgpack.encode({"queue": "q", "ranges": [[1, 600, ALICE]] * 2})
    with pytest.raises(Invalid, match="more than 1000 deliveries"):
        codec.decode_args("ack_ranges", args)

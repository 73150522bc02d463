"""Ordered queues: at most one message of a key is leased, retries included."""

from machine_bench import Bench, deliveries_of

from dss.server.core.queues.commands import Ack, Nack, Purge, Redrive, Reject, Release, Withdraw


def test_keys__one_message_of_each_at_a_time() -> None:
    bench = Bench(ordered=True)
    for body in (b"1", b"2", b"3"):
        bench.send(b"a" + body, key="a")
        bench.send(b"b" + body, key="b")
    bench.send(b"free", b"free")
    first = bench.receive(10)
    assert [one.body for one in first] == [b"a1", b"b1", b"free", b"free"]
    assert (bench.stats()["behind"], bench.stats()["ready"]) == (4, 0)
    bench.do(Ack("jobs", deliveries_of(first[1])))
    assert bench.bodies() == [b"b2"]
    bench.do(Release("jobs", deliveries_of(first[0])))
    assert bench.bodies() == [b"a1"]


def test_failed_attempt__blocks_its_key_until_redelivery() -> None:
    bench = Bench(ordered=True, visibility_ms=500)
    bench.send(b"1", b"2", key="a")
    bench.do(Nack("jobs", deliveries_of(*bench.receive()), 300))
    bench.now_ms += 299
    assert bench.bodies() == []
    bench.now_ms += 1
    [again] = bench.receive(10)
    assert (again.body, again.tries) == (b"1", 2)
    bench.now_ms += 500
    assert bench.bodies() == [b"1"], "its lease is over"


def test_dead_letter__unblocks_its_key_and_is_next_after_a_redrive() -> None:
    bench = Bench(ordered=True)
    bench.send(b"1", b"2", b"3", b"4", key="a")
    bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    [taken] = bench.receive()
    assert taken.body == b"2"
    bench.do(Redrive("jobs"))
    assert bench.bodies() == []
    for expected in (b"1", b"3", b"4"):
        bench.do(Ack("jobs", deliveries_of(taken)))
        [taken] = bench.receive(10)
        assert taken.body == expected


def test_redriven_message__overtakes_later_messages_that_are_not_leased() -> None:
    bench = Bench(ordered=True)
    bench.send(b"1", b"2", b"3", b"4", key="a")
    for _ in range(2):
        bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    bench.do(Nack("jobs", deliveries_of(*bench.receive()), 300))
    bench.do(Redrive("jobs", (2,)))
    bench.do(Redrive("jobs", (1,)))
    for expected in (b"1", b"2"):
        [taken] = bench.receive(10)
        assert taken.body == expected
        bench.do(Ack("jobs", deliveries_of(taken)))
    bench.now_ms += 299
    assert bench.bodies() == [], "the third is still delayed"
    bench.now_ms += 1
    for expected in (b"3", b"4"):
        [taken] = bench.receive(10)
        assert taken.body == expected
        bench.do(Ack("jobs", deliveries_of(taken)))


def test_head_demoted_by_repeated_redrives__is_delivered_once() -> None:
    bench = Bench(ordered=True)
    bench.send(b"1", b"2", b"3", key="a")
    bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    for _ in range(3):
        bench.do(Redrive("jobs"))
        bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    assert bench.bodies() == [b"2"]


def test_delays__count_from_the_send_and_block_the_key() -> None:
    bench = Bench(ordered=True)
    bench.send(b"1", key="a")
    bench.send_with_options(b"2", key="a", delay_ms=100)
    bench.send(b"3", key="a")
    first = bench.receive()
    bench.now_ms += 40
    bench.do(Ack("jobs", deliveries_of(*first)))
    assert (bench.bodies(), bench.stats()["delayed"], bench.stats()["behind"]) == ([], 1, 1)
    bench.now_ms += 60
    assert bench.bodies() == [b"2"]


def test_withdrawn_head__unblocks_the_next_message() -> None:
    bench = Bench(ordered=True)
    bench.send(b"1", b"2", b"3", b"4", key="a")
    bench.send_with_options(b"5", key="a", ttl_ms=50)
    bench.do(Withdraw("jobs", (1, 3)))
    [second] = bench.receive(10)
    assert second.body == b"2"
    bench.now_ms += 50
    bench.do(Ack("jobs", deliveries_of(second)))
    [fourth] = bench.receive(10)
    assert (fourth.body, bench.stats()["lapsed"]) == (b"4", 1)
    bench.send(b"6", key="a")
    assert bench.do(Purge("jobs"))[1].count == 1
    bench.do(Ack("jobs", deliveries_of(fourth)))
    assert bench.machine._queues["jobs"].keys.heads == {}

"""Flow control through the queue nodes: refusals, long polls and statistics."""

import asyncio

import pytest

from dss.client import DssError, NewMessage, Rate, connect
from dss.client.queues.queue import requests_of
from dss.server.core.queues import sizes
from dss.server.services.queues import metrics, polls
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import until


def run_with_client(scenario, **options):
    async def connected(setting):
        async with connect(",".join(setting.urls)) as client:
            await scenario(setting, client)

    run_with_queue_servers(connected, **options)


async def refusal(call):
    with pytest.raises(DssError) as raised:
        await call
    return f"{raised.value.status} {raised.value.code}: {raised.value.message}"


@pytest.mark.parametrize(
    ("name", "settings", "error"),
    [
        ("new", {"key_rate": Rate(1)}, "422 invalid: key_max_in_flight and key_rate need a fair"),
        ("new", {"fair": True, "partitions": 2}, "422 invalid: limits and fairness need"),
        ("new", {"fair": True, "ordered": True, "key_max_in_flight": 2}, "is ordered"),
        ("new", {"dead_letter_queue": "fair"}, "409 limited_target"),
        ("wide", {"max_in_flight": 1}, "one partition"),
        ("failed", {"max_in_flight": 1}, "dead-letter queue of 'wide'"),
        ("failed", {"fair": True}, "dead-letter queue of 'wide'"),
        ("wide", {"fair": True}, "one partition"),
        ("fair", {"fair": False, "key_rate": Rate(1)}, "remove those limits"),
        ("fair", {"rate": Rate(0.5)}, "Rate(1, per=2)"),
        ("fair", {"max_in_flight": 0}, "422 invalid"),
    ],
)
def test_invalid_combination__is_refused_with_its_reason(name, settings, error):
    async def scenario(setting, client):
        await client.queue("fair").create(fair=True)
        await client.queue("failed").create()
        await client.queue("wide").create(partitions=2, dead_letter_queue="failed")
        before = await setting.get(name)
        assert error in await refusal(client.queue(name).create(**settings))
        assert await setting.get(name) == before

    run_with_client(scenario)


def test_messages_from_another_partition__cannot_bypass_a_limit():
    async def scenario(setting, client):
        source, target = client.queue("source"), client.queue("target")
        await source.create()
        await target.create(max_in_flight=1)
        await source.send(1)
        await source.reject(*await source.receive())
        assert "limited_target" in await refusal(source.redrive(to="target"))
        await target.create(max_in_flight=None)
        assert await source.redrive(to="target") == 1
        assert "failed in other queues" in await refusal(target.create(max_in_flight=1))

    run_with_client(scenario)


def test_refused_unique_id__does_not_fail_concurrent_sends():
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create(partitions=2)
        assert "one partition" in await refusal(queue.create(rate=Rate(1)))
        others = map(queue.send, range(20))
        refused, *_ = await asyncio.gather(refusal(queue.send(1, unique_id="u")), *others)
        assert "one partition" in refused
        assert (await queue.stats())["ready"] == 20

    run_with_client(scenario)


def test_full_queue__still_merges_a_unique_message():
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create(max_length=1)
        first = await queue.send(1, unique_id="u")
        response = await setting.post("jobs/messages", {"body": 2, "unique_id": "u"})
        assert response == (201, {"id": first, "duplicate": True})

    run_with_client(scenario)


@pytest.mark.parametrize("node", [1, 2, 3])
@pytest.mark.parametrize("event", ["ack", "higher limit", "token"])
def test_throttled_long_poll__writes_nothing_and_is_woken(monkeypatch, node, event):
    monkeypatch.setattr(polls, "RECHECK_INTERVAL_S", 600)

    async def scenario(setting, client):
        queue = client.queue("jobs")
        limit = {"rate": Rate(1, per=600)} if event == "token" else {"max_in_flight": 1}
        await queue.create(**limit)
        await queue.send_many([1, 2])
        [first], entries = await queue.receive(2), setting.entries()
        poll = asyncio.create_task(setting.post("jobs/receive", {"wait_ms": 20_000}, node))
        await until(lambda: setting.services[node - 1].polls.waiting)
        assert await queue.receive(wait=0.1) == []
        assert setting.entries() == entries
        if event == "ack":
            await queue.ack(first)
        else:
            await queue.create(**({"rate": Rate(10)} if event == "token" else {"max_in_flight": 2}))
        assert [one["body"] for one in (await poll)[1]["messages"]] == [2]

    run_with_client(scenario)


def test_batch_receive__gets_the_tokens_that_accrued_while_the_log_was_idle():
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create(fair=True, key_rate=Rate(100, burst=500))
        await queue.send_many([NewMessage(0, key="a")] * 600)
        assert len(await queue.receive(600)) == 500
        await asyncio.sleep(0.3)
        assert len(await queue.receive(20, wait=20)) == 20

    run_with_client(scenario)


def test_every_node__reports_demand_reasons_and_busiest_keys():
    async def scenario(setting, client):
        setting.world.spills = True
        queue = client.queue("jobs")
        await queue.create(fair=True, key_max_in_flight=2)
        await queue.send_many([NewMessage(0, key=key) for key in "aaaaaab"])
        assert len(await queue.receive(9)) == 3
        await queue.send_many([0, 0, NewMessage(0, key="later", delay=600)])
        for node in (1, 2, 3):
            stats = (await setting.get("jobs/stats", node))[1]
            assert (stats["ready"], stats["throttled"], stats["demand"]) == (6, 4, 5)
            keys = (await setting.get("jobs/keys", node))[1]
            rows = [tuple(item.values()) for item in keys["items"]]
            assert rows == [("a", 4, 2, "key_max_in_flight"), (None, 2, 0, None), ("b", 0, 1, None)]
        reasons = [one.throttled_by for one in await queue.peek(state="ready")]
        assert reasons == ["key_max_in_flight"] * 4 + [None] * 2
        for registry, service in zip(setting.registries, setting.services, strict=True):
            metrics.register(registry, service)

        def total(name):
            lines = b"".join(each.render() for each in setting.registries).decode().splitlines()
            return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

        assert (total("dss_queue_throttled"), total("dss_queue_demand")) == (4, 5)
        await queue.pause()
        assert (await queue.stats())["demand"] == total("dss_queue_demand") == 3

    run_with_client(scenario)


def test_queue_with_a_backlog__becomes_fair_and_plain_again(monkeypatch):
    monkeypatch.setattr("dss.server.core.queues.partition.FAIR_INDEX_ROWS_MAX", 2)

    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create()
        await queue.send_many([NewMessage(0, key=key) for key in "aaaaabbb"])
        await queue.receive()
        with monkeypatch.context() as patch:
            patch.setattr(sizes, "FAIR_KEY_BYTES", 2**50)
            assert "Reduce the backlog" in await refusal(queue.create(fair=True))
        await queue.create(fair=True, key_max_in_flight=2)
        assert [one.key for one in await queue.receive(9, wait=20)] == list("bab")
        await queue.create(fair=False, key_max_in_flight=None)
        assert [one.key for one in await queue.receive(9)] == list("aaab")

    run_with_client(scenario)


@pytest.mark.parametrize("settings", [{"fair": True}, {"partitions": 2}])
def test_one_key__is_listed_counted_and_purged_in_any_queue(settings):
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create(**settings)
        await queue.send_many([NewMessage(0, key="x/y", delay=each) for each in (0, 0, 0, 600)])
        await queue.reject((await queue.receive(2))[0])
        await queue.send_many([0, NewMessage(0, key="other")])
        assert [one.state for one in await queue.peek(key="x/y")] == ["leased", "ready", "delayed"]
        for node in (1, 2, 3):
            stats = (await setting.get("jobs/key?key=x/y", node))[1]
            assert [stats[name] for name in ("ready", "leased", "delayed", "dead")] == [1] * 4
            for path, found in (
                ("messages?search=OTHER", 1),
                ("dead?key=x/y", 1),
                ("dead?key=x", 0),
            ):
                assert len((await setting.get(f"jobs/{path}", node))[1]["items"]) == found
        assert (await queue.purge(key=""), await queue.purge(key="x/y")) == (0, 2)
        assert {one.key for one in await queue.peek(state="ready")} == {None, "other"}

    run_with_client(scenario)


def test_pauses_and_own_limits__hold_back_only_their_keys():
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create()
        assert "not_fair" in await refusal(queue.pause(5, key="a"))
        await queue.create(fair=True, key_max_in_flight=1)
        await queue.send_many([NewMessage(0, key=key) for key in "abcde" * 4])
        await queue.pause(key="a")
        await queue.pause(600, key="b")
        await queue.limit_key("c", max_in_flight=3)
        await queue.limit_key("d", max_in_flight=9, rate=Rate(1, per=600, burst=2))
        await queue.pause(600)
        assert await queue.receive() == []
        assert (await queue.stats())["demand"] == 0
        await queue.resume()
        assert sorted(one.key for one in await queue.receive(20)) == list("cccdde")
        reasons = [(await queue.key_stats(key))["throttled_by"] for key in "abcd"]
        assert reasons == ["key_paused", "key_timed_pause", "key_max_in_flight", "key_rate"]
        await queue.resume(key="b")
        await queue.limit_key("c", max_in_flight=None)
        assert [one["key"] for one in await queue.key_overrides()] == ["a", "d"]
        assert [one.key for one in await queue.receive(20)] == ["b"]

    run_with_client(scenario)


@pytest.mark.parametrize("op", ["ack", "reject", "release"])
def test_unstarted_message__is_refunded(op):
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create(rate=Rate(1, per=600))
        await queue.send_many([1, 2])
        await getattr(queue, op)(*await queue.receive(), unstarted=True)
        assert len(await queue.receive()) == 1

    run_with_client(scenario)


def test_snooze__delays_the_message_and_uses_no_attempt():
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create()
        await queue.send(1)
        await queue.snooze(*await queue.receive(), delay=600)
        assert [(one.state, one.tries) for one in await queue.peek()] == [("delayed", 0)]

    run_with_client(scenario)


def test_key_has_an_override__the_queue_stays_fair():
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create(fair=True)
        await queue.pause(key="a")
        await queue.pause(600, key="snoozed")
        assert "409 fair_fixed" in await refusal(queue.create(fair=False))
        await queue.resume(key="a")
        await queue.create(fair=False)

    run_with_client(scenario)


def test_pauses_and_key_operations__are_audited(caplog):
    async def scenario(setting, client):
        queue = client.queue("jobs")
        await queue.create(fair=True)
        await queue.pause(600)
        await queue.resume()
        await queue.resume(key="a")
        await requests_of(queue).call(
            "key.change", {"key": "a", "rate": {"count": 7, "per_ms": 1_000}}
        )
        await queue.purge(key="a")

    caplog.set_level("INFO", "dss.audit")
    run_with_client(scenario)
    lines = [one for one in caplog.records if one.name == "dss.audit"]
    events = ["queue_paused", "queue_resumed", "key_changed", "key_changed", "key_purged"]
    assert [one.msg for one in lines] == events
    assert lines[2].dss_fields["paused"] is False

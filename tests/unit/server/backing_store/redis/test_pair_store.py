"""The request path of a Redis pair: its barrier, and its choice of a server."""

import asyncio
from unittest.mock import Mock

import pytest
from pair_model import Record, model_pair
from redis.exceptions import RedisError

from dss.server.backing_store import open_store
from helpers.instant_timers import instant

CONFIRMED, UNCONFIRMED = ("WAIT", [0, 1]), ("WAIT", [0, 0])
ALONE, PAIRED = ("CONFIG", [[b"mode", b"0"]]), ("CONFIG", [[b"mode", b"1"]])
RELEASED = ([b"value"], "")


def new_store(hosts="127.0.0.1:1,127.0.0.1:2"):
    return open_store(f"redis+pair://{hosts}/0", "test", Record())


async def outcome_of_read(store, *checks, delay_s=0, is_open=True):
    """Send a read, reply to the expected checks in order, and return what the caller gets."""
    pipeline, on_replies, results = Mock(is_open=is_open), Mock(), [b"value"]
    store._transmit(pipeline, [("GET", "key")], on_replies)
    await asyncio.sleep(delay_s)
    for command, replies in checks:
        commands, reply = pipeline.send.call_args.args
        assert (commands[-1][0], on_replies.called) == (command, False)
        reply(results + replies, "")
        results = []
    on_replies.assert_called_once()
    return on_replies.call_args.args


@instant
async def test_replies__wait_until_the_standby_confirms_or_the_primary_runs_alone():
    store = new_store()
    assert await outcome_of_read(store, CONFIRMED) == RELEASED
    assert await outcome_of_read(store, UNCONFIRMED, PAIRED, UNCONFIRMED, ALONE) == RELEASED
    assert await outcome_of_read(store, ALONE) == RELEASED
    assert await outcome_of_read(store, PAIRED, CONFIRMED) == RELEASED


@instant
async def test_barrier_fails__the_replies_are_withheld():
    store, unconfirmed = new_store(), ([], "the standby does not confirm")
    assert await outcome_of_read(store, UNCONFIRMED, delay_s=60) == unconfirmed
    assert await outcome_of_read(store, UNCONFIRMED, is_open=False) == unconfirmed
    assert await outcome_of_read(store, ("WAIT", [RedisError("denied"), 1])) == ([], "denied")


@instant
async def test_connection__waits_for_a_primary_and_refuses_one_that_has_restarted():
    store = new_store()
    async with model_pair(formed=False) as pair:
        store._keeper = pair.keeper
        assert (await store._open()).server is pair.a
        pair.a.restart()
        with pytest.raises(RedisError, match="no primary: the other server is catching up"):
            await store._open()


@instant
async def test_server_names__have_a_port_only_if_the_hosts_are_equal():
    assert list(new_store("a:1,b:1").pair.probes) == ["a", "b"]
    assert list(new_store("a:1,a:2").pair.probes) == ["a:1", "a:2"]


@instant
async def test_primary_changes_while_a_connection_hangs__the_new_primary_is_used_at_once():
    store = new_store()
    async with model_pair() as pair:
        store._keeper, pair.keeper._on_moved = pair.keeper, store._on_moved
        store._timeout_s, pair.a.connect = 600, asyncio.Event().wait
        pair.a.kill()
        async with asyncio.timeout(30):
            assert (await store._open()).server is pair.b

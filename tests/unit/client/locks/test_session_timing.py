"""The keepalives and deadlines of a session and its held locks, on a scripted channel."""

import asyncio
from asyncio import create_task, sleep
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from dss.base.errors import Conflict, Indeterminate, Unavailable
from dss.client.clock import clock_s
from dss.client.locks.held import Held, LockLost
from dss.client.locks.sessions import END_S, RESOLVE_S, Session
from helpers.instant_timers import instant


def new_session(ttl_s=300):
    channel = AsyncMock(connection=object())
    channel.call_once.return_value = {"valid": True}
    channel.call_unchecked.return_value = 200, "body"
    return Session(channel, "0123456789abcdef" * 2, ttl_s * 1_000, clock_s()), channel


def hold(session, name="a"):
    return Held(AsyncMock(), session, "owner", {name: 1}, "shared")


def after(seconds):
    return pytest.approx(clock_s() + seconds, abs=0.02)


@instant
async def test_session__is_safe_for_its_ttl_less_drift_from_the_start_of_a_keepalive():
    session, channel = new_session()
    assert session.safe_until_s == after(299.7)

    async def respond_slowly(session_id, silent_s):
        assert silent_s == 50
        await sleep(10)

    channel.keep_alive.side_effect, expected = respond_slowly, after(200 + 299.7)
    await sleep(250)
    assert (session.safe_until_s, channel.keep_alive.call_count) == (expected, 2)
    assert "ttl 300 s" in repr(session)


@instant
async def test_keepalive__is_retried_soon_after_an_outage_and_a_refusal_loses_the_locks():
    session, channel = new_session()
    channel.keep_alive.side_effect = [Unavailable(""), Conflict("session_expired", "expired")]
    held, expected = hold(session), after(100.1)
    assert ((await held.until_lost()).reason, clock_s()) == ("expired", expected)
    assert "lost" in repr(session)
    assert "not safe" in repr(held)
    assert hold(session).loss().reason == "its session has ended"


@instant
async def test_broken_connection__causes_one_early_keepalive_with_jitter(monkeypatch):
    monkeypatch.setattr("random.random", lambda: 0.5)
    session, channel = new_session()
    session.hurry()
    for wait_s, count in ((0.1, 0), (0.1, 1), (50, 1)):
        await sleep(wait_s)
        assert channel.keep_alive.call_count == count


@pytest.mark.parametrize(("connection", "checks"), [("new", [2, 2, 2]), (None, [1, 2, 3])])
@instant
async def test_locks__are_verified_once_per_stream_or_in_turns_over_http(
    connection, checks, monkeypatch
):
    monkeypatch.setattr("dss.client.locks.sessions.VERIFY_BATCH_MAX", 1)
    session, channel = new_session()
    revoked, upgrading, _ = hold(session), hold(session, "b"), hold(session, "b")
    upgrading.changing = True
    await sleep(101)
    assert not channel.call_once.called
    channel.connection, channel.call_once.return_value = connection, {"valid": False}
    for count in checks:
        await sleep(100)
        assert channel.call_once.call_count == count
    assert (revoked.is_safe, upgrading.is_safe, list(session.holders)) == (False, True, [("b", 1)])


@pytest.mark.parametrize("has_lock", [False, True])
@instant
async def test_end__is_retried_only_if_the_session_blocks_others(has_lock):
    session, channel = new_session()
    if has_lock:
        hold(session)
    for _ in range(2):
        await session.end()
    [call] = channel.call_until.call_args_list
    assert call.args[2] == (after(END_S) if has_lock else 0)
    assert (session.is_safe, len(asyncio.all_tasks())) == (False, 1)


@instant
async def test_command__is_retried_longer_if_its_outcome_is_unknown():
    session, channel = new_session()
    assert await session.do("acquire", {}, 10) == "body"
    should_retry = channel.call_unchecked.call_args.args[2]
    for error, last_s in ((Unavailable(""), 10), (Indeterminate(""), 10 + RESOLVE_S)):
        assert should_retry(error, 0, last_s)
        assert not should_retry(error, 0, last_s + 0.1)
    session.lose("expired")
    assert not should_retry(Unavailable(""), 0, 0)


@instant
async def test_sequence_number__is_acknowledged_only_when_no_retry_can_follow():
    session, channel = new_session()
    done = (200, {})
    channel.call_unchecked.side_effect = [done, Conflict("busy", ""), Indeterminate(""), done, done]
    commands = [{} for _ in range(5)]
    for args in commands[:4]:
        with suppress(Conflict, Indeterminate):
            await session.do("acquire", args, 0)
    session.skip(commands[2])
    await session.do("acquire", commands[4], 0)
    assert [args["ack"] - commands[0]["ack"] for args in commands] == [0, 1, 2, 2, 4]


@instant
async def test_revocation__reaches_each_unreleased_hold_even_before_its_grant():
    session, _ = new_session()
    holds = [hold(session) for _ in range(3)]
    holds[1].unwatch()
    session.holders["a", 1].lose("revoked")
    assert [each.is_safe for each in holds] == [False, True, False]
    session.revoked["b", 1] = "forced"
    assert hold(session, "b").loss().reason == "forced"


@instant
async def test_upgrade__delays_users_of_the_token_and_watches_the_new_one():
    session, _ = new_session()
    held = hold(session)
    assert held._is_ordinary(clock_s())
    assert not held._is_ordinary(session.safe_until_s)
    held._begin_change()
    assert not held._is_ordinary(clock_s())
    with pytest.raises(Unavailable, match="still pending"):
        await held._until_token_is_known(1)
    waiting = create_task(held._until_token_is_known(5))
    await sleep(1)
    held.became("exclusive", 2)
    held._end_change()
    await waiting
    assert (session.holders, held.changing) == ({("a", 2): held}, False)
    assert "exclusive, token 2, safe for" in repr(held)
    held.lose("revoked")
    assert not held._is_ordinary(clock_s())


@pytest.mark.parametrize(("code", "words"), [("session_expired", "ended"), ("not_held", "revoked")])
@instant
async def test_release_is_refused__the_error_says_how_the_lock_was_lost(code, words):
    held = hold(new_session()[0])
    assert not held.is_released
    held.give_back()
    loss = held.lost_before(Conflict(code, ""))
    assert (held.is_released, loss.code, words in loss.reason) == (True, code, True)


@instant
async def test_keepalives_stop__the_holder_is_woken_when_the_lock_may_have_expired():
    session, channel = new_session(ttl_s=1)
    channel.keep_alive.side_effect = [None, *[Unavailable("")] * 20]
    expected = after(1.33)
    assert "in time" in (await hold(session).until_lost()).reason
    assert clock_s() == expected


@pytest.mark.parametrize(
    ("cleanup", "raised"),
    [
        (Mock(), LockLost),
        (Mock(side_effect=asyncio.CancelledError), LockLost),
        (Mock(side_effect=KeyError), KeyError),
    ],
)
@instant
async def test_guard__reports_the_loss_unless_the_block_fails_otherwise(cleanup, raised):
    held = hold(new_session()[0])

    async def work():
        async with held.guard():
            held.lose("revoked")
            with suppress(asyncio.CancelledError):
                await asyncio.Future()
            cleanup()

    with pytest.raises(raised):
        await work()


@instant
async def test_guard__checks_the_lock_on_exit_and_entry_and_cancels_nothing_later():
    held = hold(new_session()[0])
    with pytest.raises(LockLost):
        async with held.guard():
            held.lose("revoked")
    await sleep(1)
    with pytest.raises(LockLost):
        async with held.guard():
            pytest.fail("the block must not start")

"""Lock sessions: sequence numbers of unsent commands, and checks after a reconnect."""

import asyncio
from typing import Any, cast

import pytest

from dss.base.errors import Indeterminate, Invalid
from dss.client import Client
from dss.client.locks import sessions as sessions_module
from dss.client.locks.channel import LockChannel
from dss.client.locks.sessions import Session
from helpers.fakes.cluster import FakeCluster, run_with_fake_cluster


class Share(float):
    """A number type that msgpack cannot encode, like NumPy's scalars."""


def test_command_that_cannot_be_encoded__its_sequence_number_is_acknowledged() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.session() as session:
            for wrong in ("\ud800", Share(3), 2**64):
                with pytest.raises(Invalid, match="cannot be encoded"):
                    await session.do("acquire", {"name": "a", "owner": wrong}, 0.0)
            args: dict[str, Any] = {"name": "a", "owner": "1"}
            await session.do("acquire", args, 0.0)
            assert (args["seq"], args["ack"]) == (4, 3)
        assert fake.ops.count("acquire") == 1

    run_with_fake_cluster(scenario)


def sessions_in_use(client: Client) -> list[Session]:
    return [session for session in client._locks.pool.live.values() if session.uses]


def test_acquire_that_cannot_be_sent__holds_nothing_and_its_owner_is_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.lock("warm-up"):
            pass
        locks = client._locks
        with monkeypatch.context() as patch:
            patch.setattr("dss.client.client.check_priority", lambda _: Share(3))
            with pytest.raises(Invalid, match="cannot be encoded"):
                async with client.lock("a", priority=3):
                    raise AssertionError("not reached")
        assert not sessions_in_use(client)
        assert not locks.owners.taken
        async with client.lock("a", wait=0):
            pass

    run_with_fake_cluster(scenario)


def test_acquire_fails_unexpectedly__its_session_is_ended_to_release_the_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(
                "dss.client.locks.manager.tokens_of", lambda want, body: body["no such member"]
            )
            with pytest.raises(KeyError):
                await client.lock("a").acquire()
        # The lock was granted, but its token was lost. It is free once the old session has ended.
        async with client.lock("a", wait=2):
            assert sessions_in_use(client)
        assert not sessions_in_use(client)
        assert fake.ops.count("session.create") == 2

    run_with_fake_cluster(scenario)


class Channel:
    """A fake LockChannel for a session. `broken` holds the tokens that are no longer valid."""

    def __init__(self) -> None:
        self.connection: object | None = object()
        self.broken: set[int] = set()
        self.verified: list[int] = []
        self.fails_after = 1_000_000

    async def call_once(self, op: str, args: dict[str, Any]) -> Any:
        assert op == "verify"
        if len(self.verified) >= self.fails_after:
            raise Indeterminate("the stream broke")
        self.verified.append(args["token"])
        return {"valid": args["token"] not in self.broken}

    def forget_session(self, session: str) -> None:
        """Do nothing: this fake keeps no state per session."""


class Holder:
    changing = False

    def __init__(self) -> None:
        self.lost = False

    def lose(self, reason: str) -> None:
        self.lost = True


def make_session(
    monkeypatch: pytest.MonkeyPatch, holds: int
) -> tuple[Session, Channel, dict[int, Holder]]:
    """Return a session with `holds` locks that it verifies in batches of three, and its fakes."""
    monkeypatch.setattr(sessions_module, "VERIFY_BATCH_MAX", 3)
    calls = Channel()
    session = Session(cast(LockChannel, calls), "5" * 32, 60_000, 0.0)
    holders = {token: Holder() for token in range(holds)}
    session.holders = {(f"l{token}", token): holder for token, holder in holders.items()}
    return session, calls, holders


def test_reconnect__all_holds_are_verified_in_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        session, calls, holders = make_session(monkeypatch, 8)
        await session._verify_holds()
        assert calls.verified == []  # losses are pushed on the original connection
        calls.connection, calls.broken = object(), {7}
        await session._verify_holds()
        assert calls.verified == list(range(8))
        assert [token for token, holder in holders.items() if holder.lost] == [7]
        await session._verify_holds()
        assert len(calls.verified) == 8
        session.lose("the test is over")

    asyncio.run(scenario())


def test_revoked_lock_is_released_by_another_thread_during_verification__nothing_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Holders(dict[tuple[str, int], Any]):
        def get(self, key: tuple[str, int], default: Any = None) -> Any:
            return self.pop(key, default)  # the other thread runs right after the lookup

    async def scenario() -> None:
        session, calls, holders = make_session(monkeypatch, 2)
        session.holders = Holders(session.holders)
        calls.connection, calls.broken = object(), {0, 1}
        await session._verify_holds()
        assert all(holder.lost for holder in holders.values())
        session.lose("the test is over")

    asyncio.run(scenario())


def test_verification_fails_midway__resumes_where_it_stopped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        session, calls, holders = make_session(monkeypatch, 8)
        calls.connection, calls.broken, calls.fails_after = object(), {7}, 3
        with pytest.raises(Indeterminate):
            await session._verify_holds()
        calls.fails_after = 1_000_000
        await session._verify_holds()
        assert calls.verified == list(range(8))
        assert holders[7].lost
        # after another reconnect, all are verified again
        calls.connection, calls.verified = object(), []
        await session._verify_holds()
        assert calls.verified == list(range(7))
        session.lose("the test is over")

    asyncio.run(scenario())


def test_over_http__one_batch_is_verified_per_keepalive_round_robin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario() -> None:
        session, calls, holders = make_session(monkeypatch, 5)
        calls.connection, calls.broken = None, {4}
        for seen in (3, 5, 8):
            await session._verify_holds()
            assert len(calls.verified) == seen
        assert calls.verified == [0, 1, 2, 3, 4, 0, 1, 2]
        assert holders[4].lost
        session.lose("the test is over")

    asyncio.run(scenario())

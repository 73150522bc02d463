"""The blocking client acquires and releases in the calling thread, with the same guarantees."""

import gc
import itertools
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from types import FrameType
from typing import Any

import pytest

from dss.client import DeadlockError, Held, LockLost, LockTimeout, sync
from dss.client.locks import fast_path, window
from helpers.clients.blocking_calls import (
    TimeLimitError,
    interrupted_at,
    io_thread_stopped,
    warm_up,
)
from helpers.fakes.cluster import FakeCluster, in_thread
from helpers.waiting import wait_until

NO_QUORUM = (503, {"code": "no_quorum", "message": "electing", "retry_after_ms": 20})


def interrupt(*_: object) -> None:
    raise TimeLimitError


def cycle(client: sync.Client, name: str = "warm-up") -> None:
    with client.lock(name):
        pass


def with_warm_client(scenario: Callable[[FakeCluster, sync.Client], None]) -> None:
    """Run `scenario`, and check that it leaves no trace in the client or on the node."""
    fake = FakeCluster()

    def blocking(client: sync.Client) -> None:
        warm_up(client, partial(cycle, client))
        fake.ops.clear()
        scenario(fake, client)
        wait_until("nothing is left", lambda: is_clean(fake, client))

    in_thread(fake, blocking)


def is_clean(fake: FakeCluster, client: sync.Client) -> bool:
    locks = client._loop.client._locks
    return not (
        fake.machine.held
        or fake.machine.waiting
        or locks.owners.taken
        or locks.pool.client_slots.size
        or any(
            each.uses or each.holders or each._window.floor != each._window.newest
            for each in list(locks.pool.live.values())
        )
    )


def test_uncontended_locks__need_no_io_thread() -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        with io_thread_stopped(client):
            for handle in (
                client.lock("a"),
                client.lock("a", wait=None, shared=True),
                client.semaphore("s", limit=2, wait=0),
            ):
                with handle as held:
                    assert held.is_safe
                    assert fake.machine.held == 1
                assert not held.is_safe
                handle.acquire()
                handle.release()
        assert fake.machine.grants == fake.machine.releases

    with_warm_client(scenario)


def test_direct_hold__is_known_to_the_io_thread() -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        with client.lock("a") as outer, client.lock("b") as inner:
            assert outer._inner.owner == inner._inner.owner
            with pytest.raises(DeadlockError), client.lock("a", wait=None):
                pass
        with client.rwlock("a").read() as held, held.guard():
            assert held.upgrade() == held.token
        with client.locks(["a", "b"]) as held:
            assert list(held.tokens) == ["a", "b"]

    with_warm_client(scenario)


@pytest.mark.parametrize("wait", [0, 0.05])
def test_busy_lock__times_out_after_one_request(wait: float) -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        with client.lock("a"), pytest.raises(LockTimeout):
            client.lock("a", wait=wait).acquire()
        assert fake.ops.count("acquire") == 2

    with_warm_client(scenario)


@pytest.mark.parametrize("op", ["acquire", "release"])
def test_lost_response__command_is_retried_and_executed_once(op: str) -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        fake.disconnect_on, grants = op, fake.machine.grants
        cycle(client)
        assert fake.ops.count(op) == 2
        assert (fake.machine.grants, fake.machine.held) == (grants + 1, 0)

    with_warm_client(scenario)


def test_session_has_expired__acquire_opens_another_and_release_raises() -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        def expire(held: sync.Held) -> None:
            fake.apply([fake.command("session.end", {"session": held.session_id})])

        with pytest.raises(LockLost, match="session has ended"), client.lock("a") as held:
            expire(held)
        with client.lock("a") as again:
            assert again.session_id != held.session_id

    with_warm_client(scenario)


def test_revocation_overtakes_the_grant__lock_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        def after_the_push(locks: Any, session: Any, owner: str, tokens: Any, mode: str) -> Held:
            event = {"event": "lock_lost", "session": session.id, "reason": "broken"}
            locks.pool.pushed(event | {"name": "a", "token": tokens["a"]})
            return Held(locks, session, owner, tokens, mode)

        monkeypatch.setattr(fast_path, "Held", after_the_push)
        with client.lock("a") as held, pytest.raises(LockLost, match="broken"):
            held.check()

    with_warm_client(scenario)


@pytest.mark.parametrize("cause", ["renewal", "full window"])
def test_long_wait__moves_to_the_io_thread_and_keeps_its_position(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        def wait_for_lock(name: str) -> None:
            with client.lock("a", wait=None if name == "first" else 25):
                order.append(name)

        order: list[str] = []
        with ThreadPoolExecutor(2) as threads, client.lock("a"):
            first = threads.submit(wait_for_lock, "first")
            wait_until("the first waits", lambda: fake.machine.waiting == 1)
            second = threads.submit(wait_for_lock, "second")
            wait_until("the second waits", lambda: fake.machine.waiting == 2)
            if cause == "renewal":
                wait_until("the wait is renewed", lambda: fake.ops.count("acquire") >= 6)
            else:
                for number in range(30):
                    cycle(client, f"other/{number}")
        assert (first.result(), second.result(), order) == (None, None, ["first", "second"])

    if cause == "renewal":
        monkeypatch.setattr("dss.client.locks.wait.RENEW_AFTER_S", 0.1)
    else:
        for name, value in {"COMMANDS_MAX": 12, "RELEASES_MAX": 14, "RENUMBER_AT": 8}.items():
            monkeypatch.setattr(window, name, value)
    with_warm_client(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_threads_share_a_handle__they_exclude_each_other() -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        @client.lock("a", wait=25)
        def work(number: int) -> int:
            inside.append(number)
            with client.lock(f"inner/{number % 2}"):
                assert inside == [number]
            return inside.pop()

        inside: list[int] = []
        with ThreadPoolExecutor(12) as threads:
            assert list(threads.map(work, range(120))) == list(range(120))

    with_warm_client(scenario)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    ("wait", "owner"), [pytest.param(0, "", marks=pytest.mark.slow), (5, ""), (5, "general path")]
)
def test_interruption_at_any_point__leaves_nothing_behind(wait: float, owner: str) -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        handle = client.lock("a", wait=wait, owner=owner)
        for step in itertools.count(1):
            try:
                with interrupted_at(step), handle:
                    pass
            except TimeLimitError:
                wait_until(f"step {step} is undone", lambda: is_clean(fake, client))
                assert not handle._acquisitions.holds
            else:
                break
            warm_up(client, partial(cycle, client))
        assert step > 60
        gc.collect()

    with_warm_client(scenario)


def test_interrupted_inner_acquire_starts_during_the_outer_release__both_are_counted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        channel = client._loop.client._locks.channel
        request_directly = channel.request_directly

        def release_then_resume(*args: Any) -> Any:
            response = request_directly(*args)
            fake.refusals = [NO_QUORUM] * 10_000
            stopped.close()
            wait_until("the inner acquire starts", lambda: session.uses[owner] == 2)
            return response

        def work() -> None:
            nonlocal owner
            with client.lock("outer") as held:
                owner = held._inner.owner
                stopped.enter_context(io_thread_stopped(client))
                patch.setattr(channel, "request_directly", release_then_resume)
                patch.setattr("dss.client.sync.loop_thread._Call.outcome", interrupt)
                cycle(client, "inner")

        owner = ""
        (session,) = client._loop.client._locks.pool.live.values()
        with ExitStack() as stopped, monkeypatch.context() as patch, pytest.raises(TimeLimitError):
            work()
        assert session.uses == {owner: 1}
        fake.refusals = []

    with_warm_client(scenario)


def test_interrupted_release__causes_no_false_deadlock(monkeypatch: pytest.MonkeyPatch) -> None:
    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        def other() -> None:
            with client.lock("b"), client.lock("a", wait=25):
                pass

        def work() -> None:
            with client.lock("a"):
                waiting.append(threads.submit(other))
                wait_until("the other thread waits", lambda: fake.machine.waiting)
                fake.refusals = [(503, NO_QUORUM[1] | {"retry_after_ms": 300})]
                patch.setattr(client._loop.client._locks.channel, "request_directly", interrupt)

        waiting: list[Any] = []
        with ThreadPoolExecutor(1) as threads:
            with monkeypatch.context() as patch, pytest.raises(TimeLimitError):
                work()
            wait_until("the release is refused", lambda: not fake.refusals)
            with client.lock("b", wait=25):
                pass
        assert (waiting[0].result(), fake.machine.deadlocks) == (None, 0)

    with_warm_client(scenario)


def test_signal_handler__never_runs_inside_a_critical_section() -> None:
    """A handler that calls the client would wait for the I/O thread, which needs the mutexes."""

    def scenario(fake: FakeCluster, client: sync.Client) -> None:
        def profile(frame: FrameType, event: str, function: Any) -> None:
            is_entry = getattr(function, "__name__", "") == "__enter__"
            is_inside = locks.mutex._is_owned() or numbers.mutex._is_owned()
            if event in ("call", "c_return") and is_inside and not is_entry:
                inside.append(frame.f_code.co_name)

        inside: list[str] = []
        locks = client._loop.client._locks
        (numbers,) = (session._window for session in locks.pool.live.values())
        unfinished = numbers.follow(None)
        sys.setprofile(profile)
        try:
            cycle(client)
            numbers.settle(unfinished)
        finally:
            sys.setprofile(None)
        assert not inside

    with_warm_client(scenario)

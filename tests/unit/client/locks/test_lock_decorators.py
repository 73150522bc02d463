"""A lock handle as a decorator, and timedelta as a duration, in both clients."""

import asyncio
from datetime import timedelta

import pytest

from dss.client import Client, Invalid, LockTimeout, sync
from helpers.fakes.cluster import FakeCluster, in_thread, run_with_fake_cluster


def test_decorated_coroutines__exclude_each_other_and_release_after_an_error() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        @client.lock("a")
        async def divide(by: int) -> float:
            """Documented."""
            inside.append(by)
            await asyncio.sleep(0)
            assert (fake.machine.held, inside) == (1, [by])
            return 6 / inside.pop()

        inside: list[int] = []
        assert await asyncio.gather(divide(1), divide(2), divide(by=3)) == [6, 3, 2]
        with pytest.raises(ZeroDivisionError):
            await divide(0)
        assert (fake.machine.held, divide.__name__, divide.__doc__) == (0, "divide", "Documented.")

    run_with_fake_cluster(scenario)


def test_decorated_method__does_not_run_while_the_lock_is_busy() -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        class Report:
            @client.lock("a", wait=0)
            def build(self) -> int:
                return fake.machine.held

        assert Report().build() == 1
        with client.lock("a"), pytest.raises(LockTimeout):
            Report().build()

    in_thread(fake, scenario)


def test_function_that_would_outlive_its_lock__is_refused() -> None:
    def plain(): ...

    async def coroutine(): ...

    def generator():
        yield

    async def async_generator():
        yield

    async def scenario(fake: FakeCluster, client: Client) -> None:
        with sync.connect(fake.urls) as blocking:
            for handle, wrong in ((client.lock("a"), plain), (blocking.lock("a"), coroutine)):
                for function, advice in (
                    (wrong, "decorate it with a lock of the"),
                    (generator, "is a generator"),
                    (async_generator, "is a generator"),
                    (Client, "decorates a function"),
                ):
                    with pytest.raises(TypeError, match=advice):
                        handle(function)

    run_with_fake_cluster(scenario)


def test_plain_function_that_returns_a_coroutine__is_refused_when_called() -> None:
    fake = FakeCluster()

    async def work() -> None: ...

    def scenario(client: sync.Client) -> None:
        with pytest.raises(TypeError, match="returned a coroutine"):
            client.lock("a")(lambda: work())()
        assert fake.machine.held == 0

    in_thread(fake, scenario)


def test_timedelta__is_accepted_for_every_duration() -> None:
    def scenario(client: sync.Client) -> None:
        long, moment = timedelta(seconds=30), timedelta(milliseconds=20)
        with client.lock("a", ttl=long, wait=long, confirm=long, shared=True) as held:
            assert held._inner.session.ttl_ms == 30_000
            held.upgrade(wait=long)
            with pytest.raises(LockTimeout):
                client.locks(["a"], ttl=long, wait=moment).acquire()
        with client.session(long) as session, client.election("e", wait=long) as leading:
            assert session.inner.ttl_ms == 30_000
            assert next(client.election("e").observe(every=moment)).token == leading.token
        with pytest.raises(Invalid, match="confirm is a number of seconds, 0 or more"):
            client.lock("a", confirm=-long)

    in_thread(FakeCluster(), scenario)

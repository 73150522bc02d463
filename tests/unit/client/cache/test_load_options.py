"""`cache_none`, `stale_if_error` and the module-level `cached`."""

import asyncio
import inspect
from datetime import timedelta

import pytest

from dss.client import Invalid, cached
from helpers.in_process.cache_client import run_blocking, run_with_cache_clients
from helpers.waiting import run

HOUR = 3_600
loads = []


@cached("user/{user_id}", ttl=HOUR, cache_none=True)
async def user(user_id: int) -> dict[str, int] | None:
    loads.append(user_id)
    return {"id": user_id} if user_id else None


def fail():
    raise ConnectionError("the database is down")


def test_cache_none__stores_none_with_its_own_ttl(tmp_path):
    async def scenario(one, two):
        options = {"ttl": HOUR, "type": int, "cache_none": timedelta(minutes=10)}
        assert await one.cache.get_or_load("none", lambda: None, **options) is None
        assert await two.cache.get_or_load("none", fail, **options) is None
        assert await two.cache.get("none", "missing") is None
        assert (await two.cache.entry("none")).ttl <= 600
        await one.cache.get_or_load("some", lambda: 1, **options)
        assert (await two.cache.entry("some")).ttl > 600
        await one.cache.get_or_load("default", lambda: None)
        assert await two.cache.entry("default") is None

    run_with_cache_clients(tmp_path, scenario)


def test_stale_if_error__serves_the_old_value_until_a_load_succeeds(tmp_path, caplog):
    async def cancelled():
        raise asyncio.CancelledError

    async def scenario(one, two):
        async def load(function, **more):
            return await one.cache.get_or_load("k", function, ttl=HOUR, stale=HOUR, **more)

        await two.cache.set("k", "old", ttl=HOUR / 2)  # within the stale period
        assert await load(fail, stale_if_error=True) == "old"
        assert "the database is down" in caplog.text
        for function, error, more in (
            (fail, ConnectionError, {}),
            (cancelled, asyncio.CancelledError, {"stale_if_error": True}),
        ):
            with pytest.raises(error):  # noqa: PT012
                while await load(function, **more) == "old":  # noqa: ASYNC110
                    await asyncio.sleep(0.01)  # the previous lease is still being released
        while await load(lambda: "new", stale_if_error=True) != "new":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await two.cache.delete("k")
        with pytest.raises(ConnectionError):
            await load(fail, stale_if_error=True)

    run_with_cache_clients(tmp_path, scenario)


def test_blocking_client__has_both_options(tmp_path):
    def scenario(client):
        client.cache.set("k", "old", ttl=HOUR / 2)
        assert client.cache.cached("k", ttl=HOUR, stale=HOUR, stale_if_error=True)(fail)() == "old"
        assert client.cache.cached("none", cache_none=True)(lambda: None)() is None
        assert client.cache.get_or_load("none", fail, cache_none=True) is None

    run_blocking(tmp_path, scenario)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"ttl": 1, "stale_if_error": True}, "stale_if_error needs `stale`"),
        ({"ttl": 1, "stale": 1, "stale_if_error": 60}, "stale_if_error is True or False"),
        ({"cache_none": "yes"}, "cache_none is a number of seconds"),
        ({"cache": object()}, "cache is a function"),
    ],
)
def test_wrong_option__is_refused_at_the_decorator(options, message):
    with pytest.raises(Invalid, match=message):
        cached("k", **options)


def test_module_level__uses_the_oldest_open_client_of_the_loop(tmp_path):
    async def scenario(one, two):
        loads.clear()
        assert [await user(n) for n in (1, 1, 0, 0)] == [{"id": 1}, {"id": 1}, None, None]
        assert loads == [1, 0]
        await one.aclose()
        assert await user.forget(1)
        assert await user(1) == await two.cache.get("user/1")
        await two.aclose()
        with pytest.raises(Invalid, match="none is connected on this event loop"):
            await user(1)

    assert inspect.iscoroutinefunction(user)
    run_with_cache_clients(tmp_path, scenario)
    with pytest.raises(Invalid, match="none is connected"):
        run(user(1))


def test_module_level__with_a_given_cache(tmp_path):
    async def scenario(one, two):
        @cached("k", cache=lambda: two.cache)
        async def seven() -> int:
            return 7

        await seven()
        await two.aclose()
        assert await one.cache.get("k") == 7
        with pytest.raises(Exception, match="closed"):
            await seven()

    run_with_cache_clients(tmp_path, scenario)

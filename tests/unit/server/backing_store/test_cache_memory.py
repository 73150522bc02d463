"""The contract of `backing_store.ports`, tested against real SQLite, Redis and Valkey."""

import asyncio
import socket
import sqlite3
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from dss.base.errors import ConfigProblem
from dss.base.slots import SLOTS, slot_of
from dss.server.backing_store import StoreChanged, listing, open_store, update_credentials
from dss.server.backing_store.ports import BackingStore, OwnershipLost, Stored, StoreUnavailable
from dss.server.backing_store.redis.store import RedisStore
from dss.server.backing_store.sqlite.store import SqliteStore
from dss.server.config.memory_url import RedisLocation, parse_memory_url
from helpers.processes.backing_stores import VALKEY, redis_server, run_with_memory, tampered

Scenario = Callable[[BackingStore], Awaitable[None]]
needs_valkey = pytest.mark.skipif(not VALKEY, reason="valkey-server is not installed")


@pytest.fixture(params=["sqlite", "redis", pytest.param("valkey", marks=needs_valkey)])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "sqlite":
        yield f"sqlite://{tmp_path}/sub/memory.db"
    else:
        program = VALKEY if request.param == "valkey" else None
        with redis_server(tmp_path, program=program) as port:
            yield f"redis://127.0.0.1:{port}/0"


def stored(version: int, value: bytes = b"x") -> Stored:
    return Stored(value, version, "text/plain", 0)


def test_write_read_delete__kept_over_a_reopen(url: str) -> None:
    async def first(memory: BackingStore) -> None:
        begin = (await memory.acquire_slots("one", 1, [3, 4]))[3]
        assert await memory.read(3, "k") is None
        assert await memory.write(3, "k", stored(begin + 1, b"\x00\xff")) is False
        assert await memory.write(3, "k", stored(begin + 2, b"")) is True
        assert await memory.write(3, "/ü", stored(begin + 3)) is False
        assert await memory.delete(3, "/ü", begin + 4) is True
        assert await memory.delete(3, "/ü", begin + 5) is False
        written.append(begin)

    async def second(memory: BackingStore) -> None:
        assert (await memory.acquire_slots("two", 1, [3]))[3] > written[0] + 5
        assert await memory.read(3, "k") == stored(written[0] + 2, b"")
        assert await memory.read(3, "/ü") is None
        assert memory.warnings() == []
        assert memory.losses_detected == 0

    written: list[int] = []
    run_with_memory(url, first, second)


def test_flush__starts_a_batch_at_once_but_never_a_second_one(url: str) -> None:
    async def scenario(memory: BackingStore) -> None:
        begin = (await memory.acquire_slots("me", 1, [3]))[3]
        writes = []
        for number in (1, 2, 3):
            writes.append(memory.write(3, "k", stored(begin + number)))
            memory.flush()
        assert len(memory) == 2
        assert await asyncio.gather(*writes) == [False, True, True]
        assert await memory.read(3, "k") == stored(begin + 3)

    with mock.patch(
        "dss.server.backing_store.redis.store.IDLE_S", 600
    ):  # an idle connection is pinged first
        run_with_memory(url, scenario)


def test_batch_in_one_iteration__all_complete_in_order(url: str) -> None:
    async def scenario(memory: BackingStore) -> None:
        begin = max((await memory.acquire_slots("me", 1, list(range(8)))).values())
        writes = [memory.write(n % 8, f"k{n}", stored(begin + 1 + n // 8)) for n in range(1_200)]
        assert await asyncio.gather(*writes) == [False] * 1_200
        reads = await asyncio.gather(*(memory.read(n % 8, f"k{n}") for n in range(1_200)))
        assert [r.version - begin if r else 0 for r in reads] == [1 + n // 8 for n in range(1_200)]

    run_with_memory(url, scenario)


@pytest.mark.parametrize("epoch", [1, 2])
def test_another_process_acquires_the_slot__the_first_is_refused_permanently(
    url: str, epoch: int
) -> None:
    async def scenario(old: BackingStore) -> None:
        begin = (await old.acquire_slots("old", 1, [0]))[0]
        await old.write(0, "k", stored(begin + 1))
        new = open_store(url, "test")
        await new.start()
        after = (await new.acquire_slots("new", epoch, [0]))[0]
        for late in (
            old.write(0, "k", stored(begin + 2)),
            old.delete(0, "k", begin + 3),
            old.fence(0, "k", begin + 4),
            old.read(0, "k"),
        ):
            with pytest.raises(OwnershipLost):
                await late
        if epoch == 2:
            with pytest.raises(OwnershipLost):
                await old.acquire_slots("old", 1, [0])
        assert await new.read(0, "k") == stored(begin + 1)
        assert await new.write(0, "k", stored(after + 1)) is True
        assert (old.losses_detected, new.losses_detected) == (0, 0)
        await new.stop()

    run_with_memory(url, scenario)


def test_successor__takes_over_all_slots_only_if_its_predecessor_still_owns_the_first(
    url: str,
) -> None:
    async def scenario(old: BackingStore) -> None:
        begin = await old.acquire_slots("home/1", 1, [0, 1, 2])
        await old.write(0, "k", stored(begin[0] + 1, b"old"))
        successor, back = open_store(url, "test"), open_store(url, "test")
        await successor.start()
        await back.start()
        own = await successor.acquire_slots("other/1", 1, [9])
        await back.acquire_slots("home/2", 1, [2])
        for wrong in ("", "home/2"):
            assert await successor.acquire_slots("other/1/1", 1, [0, 1, 2, 3], wrong) == {}
        assert [(await old.slot_owner(slot)).name for slot in (2, 3)] == ["home/2", ""]
        meanwhile = await successor.acquire_slots("other/1/2", 1, [0, 1, 2, 3], "home/1")
        assert sorted(meanwhile) == [0, 1, 2, 3]
        meanwhile = await successor.acquire_slots("other/1/2", 1, [0, 1, 2, 3], "home/1")
        assert sorted(meanwhile) == [0, 1, 2, 3], "a retry after a lost reply succeeds"
        assert meanwhile[0] > begin[0] + 1
        assert await successor.read(0, "k") == stored(begin[0] + 1, b"old")
        await successor.write(0, "k", stored(meanwhile[0] + 1, b"new"))
        with pytest.raises(OwnershipLost):
            await old.read(0, "k")
        after = await back.acquire_slots("home/2", 1, [0, 1, 2])
        assert after[0] > meanwhile[0] + 1
        assert await successor.acquire_slots("other/1", 1, [0, 1, 2], predecessor="home/1") == {}, (
            "too late"
        )
        with pytest.raises(OwnershipLost):
            await successor.write(0, "k", stored(meanwhile[0] + 2, b"late"))
        assert await back.read(0, "k") == stored(meanwhile[0] + 1, b"new")
        assert await successor.write(9, "own", stored(own[9] + 1)) is False, "own slots still work"
        await successor.stop()
        await back.stop()

    run_with_memory(url, scenario)


def test_fence__reads_and_stops_older_writes_only(url: str) -> None:
    async def scenario(memory: BackingStore) -> None:
        begin = (await memory.acquire_slots("me", 1, [0]))[0]
        await memory.write(0, "k", stored(begin + 1, b"old"))
        assert await memory.fence(0, "k", begin + 5) == stored(begin + 1, b"old")
        assert await memory.fence(0, "other", begin + 4) is None
        with pytest.raises(StoreUnavailable):
            await memory.write(0, "k", stored(begin + 5, b"late"))
        await memory.write(0, "k", stored(begin + 6, b"new"))
        assert await memory.read(0, "k") == stored(begin + 6, b"new")

    run_with_memory(url, scenario)


def test_expired_value__counts_as_missing_for_a_write(url: str) -> None:
    async def scenario(memory: BackingStore) -> None:
        begin = (await memory.acquire_slots("me", 1, [0]))[0]
        ended = Stored(b"x", begin + 1, "text/plain", int(time.time() * 1000) - 100)
        await memory.write(0, "k", ended)
        assert await memory.write(0, "k", stored(begin + 2)) is False

    run_with_memory(url, scenario)


def test_sqlite_of_another_cluster__refused(tmp_path: Path) -> None:
    path = f"sqlite://{tmp_path}/memory.db"

    async def main() -> None:
        for cluster in ("one", "two"):
            memory = open_store(path, cluster)
            await memory.start()
            try:
                if cluster == "one":
                    await memory.acquire_slots("me", 1, [0])
                else:
                    with pytest.raises(StoreUnavailable, match="belongs to cluster 'one'"):
                        await memory.acquire_slots("me", 1, [0])
            finally:
                await memory.stop()

    asyncio.run(main())


def test_sqlite_locked_by_another_process__write_did_not_happen(tmp_path: Path) -> None:
    path = tmp_path / "memory.db"

    async def main() -> None:
        memory = open_store(f"sqlite://{path}", "test")
        await memory.start()
        begin = (await memory.acquire_slots("me", 1, [0]))[0]
        blocker = sqlite3.connect(path, isolation_level=None)
        blocker.execute("BEGIN IMMEDIATE")
        write = memory.write(0, "k", stored(begin + 1))
        with pytest.raises(StoreUnavailable, match="locked"):
            await write
        blocker.execute("ROLLBACK")
        blocker.close()
        assert await memory.read(0, "k") is None
        await memory.write(0, "k", stored(begin + 2))
        await memory.stop()

    asyncio.run(main())


def test_new_sqlite_file_is_locked_by_another_node__opening_waits_for_it(tmp_path):
    path = tmp_path / "memory.db"

    async def main():
        memory = SqliteStore(str(path), "test", timeout_ms=60_000)
        await memory.start()
        with closing(sqlite3.connect(path, isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            acquired = memory.acquire_slots("me", 1, [0])
            await asyncio.wait([acquired], timeout=0.3)
            assert not acquired.done()
        assert list(await acquired) == [0]
        await memory.stop()

    asyncio.run(main())


def test_sqlite_file_is_opened_twice_in_one_process__other_programs_keep_its_log(tmp_path):
    """The last program to close a database deletes its log, unless another holds a file lock."""
    path = tmp_path / "memory.db"
    reader = f"import sqlite3; sqlite3.connect({str(path)!r}).execute('SELECT * FROM meta').close()"

    async def main():
        stores = [SqliteStore(str(path), "test", timeout_ms=60_000) for _ in range(2)]
        for slot, memory in enumerate(stores):
            await memory.start()
            await memory.acquire_slots("me", 1, [slot])
        await asyncio.to_thread(subprocess.run, [sys.executable, "-c", reader], check=True)
        assert (tmp_path / "memory.db-wal").exists()
        for memory in stores:
            await memory.stop()

    asyncio.run(main())


@pytest.mark.parametrize(
    "bad",
    ["", "memory.db", "sqlite://relative.db", "sqlite://", "redis:///0", "http://x/0",
     "redis://host:port/0", "redis://host:1/x"],
)  # fmt: skip
def test_bad_url__names_variable_and_example(bad: str) -> None:
    with pytest.raises(ConfigProblem) as caught:
        open_store(bad, "test")
    assert "MEMORY_URL" in caught.value.message
    assert "Example: MEMORY_URL=redis://redis:6379/0" in caught.value.message


def test_new_password__used_at_the_next_connection(tmp_path: Path) -> None:
    async def main() -> None:
        with redis_server(tmp_path, "--requirepass", "first") as port:
            old = f"redis://:first@127.0.0.1:{port}/0"
            memory = open_store(old, "test")
            await memory.start()
            await memory.acquire_slots("me", 1, [0])
        new = f"redis://:sec%2Fond@127.0.0.1:{port}"
        assert update_credentials(memory, old, new)
        assert not update_credentials(memory, new, new)
        with redis_server(tmp_path, "--requirepass", "sec/ond", port=port):
            for _ in range(100):
                try:
                    assert await memory.read(0, "k") is None
                    break
                except StoreUnavailable:
                    await asyncio.sleep(0.05)
            else:
                pytest.fail("the new password was not used")
        await memory.stop()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.smoke
def test_dns_lookup_outlasts_a_batch__its_result_serves_the_next_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        lookups = []

        async def slow(host: str, *args: object, **kwargs: object) -> list[object]:
            lookups.append(host)
            await asyncio.sleep(0.5)
            if len(lookups) == 1:
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

        with redis_server(tmp_path) as port:
            monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", slow)
            place, credentials = parse_memory_url(f"redis://demo-redis.ns.svc:{port}")
            assert isinstance(place, RedisLocation)
            memory = RedisStore(place, credentials, "test", timeout_ms=200)
            await memory.start()
            failures = []
            for _ in range(100):
                try:
                    await memory.acquire_slots("me", 1, [0])
                    break
                except StoreUnavailable as error:
                    failures.append(error.message)
            else:
                pytest.fail("the slow look-up was never used")
            await memory.stop()
        assert set(lookups) == {"demo-redis.ns.svc"}
        assert 2 <= len(lookups) < len(failures), "several batches share one lookup"
        assert any("name resolution" in message for message in failures)
        assert any("timed out" in message for message in failures)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("redis://:p@a:6379/0", "redis://:p@b:6379/0"),
        ("redis://:p@a:6379/0", "redis://:p@a:6380/0"),
        ("redis://:p@a/0", "redis://:p@a/1"),
        ("redis://a", "sqlite:///a"),
        ("sqlite:///a", "sqlite:///b"),
    ],
)
def test_url_of_another_store__is_refused(old: str, new: str) -> None:
    with pytest.raises(StoreChanged):
        update_credentials(open_store(old, "test"), old, new)


@pytest.mark.parametrize(
    ("old", "new"),
    [("redis://:p@a", "redis://:p@a:6379/0"), ("sqlite:///a", "sqlite:///a")],
)
def test_same_store_and_credentials__no_change(old: str, new: str) -> None:
    assert not update_credentials(open_store(old, "test"), old, new)


async def all_keys(memory: BackingStore, prefix: str, limit: int) -> list[str]:
    """Return the keys from all pages of a listing."""
    found, after, pages = [], "", 0
    while after or not pages:
        page = await memory.keys(prefix, after, limit)
        found += [name.key for name in page.names]
        after, pages = page.after, pages + 1
        assert pages < 1_000, "no end"
    return found


@pytest.mark.slow
@pytest.mark.smoke
def test_keys__every_one_with_the_prefix_and_no_other(url: str) -> None:
    async def scenario(memory: BackingStore) -> None:
        assert await all_keys(memory, "", 10) == []
        numbers = await memory.acquire_slots("me", 1, list(range(SLOTS)))
        odd = [
            "a*",
            "a*b",
            "ab",
            "a?",
            "a[b]",
            "a\\b",
            "a\\",
            "ä/ü",
            "ä/\U0010ffff",
            "a\0b",
            "b" * 256,
        ]
        for key in [*odd, *(f"many/{n}" for n in range(250))]:
            slot = slot_of(key)
            numbers[slot] += 1
            await memory.write(slot, key, stored(numbers[slot]))
        for limit in (1, 7, 1_000):
            assert sorted(set(await all_keys(memory, "many/", limit))) == sorted(
                f"many/{n}" for n in range(250)
            )
        for prefix in (
            "",
            "a",
            "a*",
            "a?",
            "a[",
            "a\\",
            "ä/",
            "ä/\U0010ffff",
            "a\0",
            "b" * 256,
            "c",
        ):
            wanted = [key for key in odd if key.startswith(prefix)]
            found = [key for key in await all_keys(memory, prefix, 100) if "many" not in key]
            assert sorted(found) == sorted(wanted), prefix
        page = await memory.keys("many/1", "", 1_000)
        assert {name.content_type for name in page.names} == {"text/plain"}

    run_with_memory(url, scenario)


def test_keys__omits_expired_and_lost_values(url: str) -> None:
    async def scenario(memory: BackingStore) -> None:
        numbers = await memory.acquire_slots("me", 1, list(range(SLOTS)))
        now = memory.unix_ms()
        for key, ends in (("ended", now - 1), ("lives", now + 60_000), ("stays", 0), ("lost", 0)):
            slot = slot_of(key)
            value = Stored(b"x", numbers[slot] + 1, "text/plain", ends)
            await memory.write(slot, key, value)
        assert sorted(await all_keys(memory, "", 10)) == ["lives", "lost", "stays"]
        slot = slot_of("lost")
        with tampered(url) as outside:
            outside.forget_slot(slot)
        assert sorted(await all_keys(memory, "", 10)) == ["lives", "stays"], "slot is unknown"
        assert await memory.read(slot, "lost") is None
        assert sorted(await all_keys(memory, "", 10)) == ["lives", "stays"], "below the floor"

    run_with_memory(url, scenario)


def test_sqlite_keys__a_page_ends_at_the_byte_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "BYTES_MAX", 1_000)

    async def scenario(memory: BackingStore) -> None:
        numbers = await memory.acquire_slots("me", 1, list(range(SLOTS)))
        for n in range(5):
            slot = slot_of(f"k{n}")
            await memory.write(slot, f"k{n}", stored(numbers[slot] + 1, b"x" * 600))
        page = await memory.keys("", "", 100)
        assert ([name.key for name in page.names], page.after) == (["k0", "k1"], "k1")
        assert await all_keys(memory, "", 100) == [f"k{n}" for n in range(5)]

    run_with_memory(f"sqlite://{tmp_path}/memory.db", scenario)

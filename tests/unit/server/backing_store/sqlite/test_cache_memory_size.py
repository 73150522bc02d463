"""A SQLite backing store with a size limit: eviction order, and no return of stale values."""

import asyncio
import io
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from dss.base.errors import ConfigProblem
from dss.base.limits import MIB
from dss.base.slots import slot_of
from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from dss.local.options import UpOptions
from dss.local.up import up
from dss.server.backing_store.ports import BackingStore, Stored, StoreUnavailable
from dss.server.backing_store.sqlite import tables
from dss.server.config.memory_url import SqliteLocation, parse_memory_url
from dss.server.core.mesi.messages import PUT, TAG_KEY_PREFIX
from dss.server.services.cache import tags
from dss.server.services.cache.prefixes import delete_prefix
from helpers.in_process.cache_cluster import cluster
from helpers.processes.backing_stores import run_with_memory
from helpers.waiting import until


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("size", "at_once"), [(300, 500), (20_000, 10), (MIB, 1)])
def test_full__evicts_the_oldest_writes_and_keeps_the_slot(
    tmp_path: Path, size: int, at_once: int
) -> None:
    async def scenario(memory: BackingStore) -> None:
        first = version = (await memory.acquire_slots("me", 1, [0]))[0]

        def write(key: str, value: bytes) -> asyncio.Future[bool]:
            nonlocal version
            version += 1
            return memory.write(0, key, Stored(value, version, "", 0))

        keys: list[str] = []
        await write("often", b"1")
        while len(keys) * size < 8 * MIB:
            keys += [f"k{len(keys) + n}" for n in range(at_once)]
            await asyncio.gather(*(write(key, bytes(size)) for key in keys[-at_once:]))
            assert await write("often", b"1"), "it is rewritten, so it stays"
        kept = [bool(one) for one in await asyncio.gather(*(memory.read(0, k) for k in keys))]
        assert kept == sorted(kept)
        assert 2 * MIB < sum(kept) * size < 4 * MIB
        with pytest.raises(StoreUnavailable, match="overtook"):
            await memory.write(0, "k0", Stored(b"late", first + 2, "", 0))
        assert memory.losses_detected == 0
        assert "max_mib is 4" in memory.warnings()[-1]

    run_with_memory(f"sqlite://{tmp_path}/m.db?max_mib=4", scenario)
    assert (tmp_path / "m.db").stat().st_size < 5 * MIB


def test_limit_is_lowered__the_file_shrinks_without_a_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dss.server.backing_store.sqlite.tables.MEMORY_EVICTED_MAX", 1)
    monkeypatch.setattr("dss.server.backing_store.sqlite.store.SWEEP_EVERY_S", 0.01)

    async def fill(memory: BackingStore) -> None:
        first = (await memory.acquire_slots("me", 1, [0]))[0]
        for n in range(1, 9):
            await memory.write(0, f"k{n}", Stored(bytes(MIB), first + n, "", 0))
        assert await memory.read(0, "k1"), "without a size nothing goes"

    async def shrink(memory: BackingStore) -> None:
        await memory.acquire_slots("me", 1, [0])
        with closing(sqlite3.connect(tmp_path / "m.db")) as database:
            await until(lambda: not tables.excess_bytes(database, 4 * MIB))
        assert [n for n in range(1, 9) if await memory.read(0, f"k{n}")] == [6, 7, 8]

    run_with_memory(f"sqlite://{tmp_path}/m.db", fill)
    run_with_memory(f"sqlite://{tmp_path}/m.db?max_mib=4", shrink)


def test_tag_is_evicted__an_invalidated_value_does_not_come_back(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path, 1, options="?max_mib=4") as made:
            service = made.nodes["cache-1"].service
            mark = tags.tagged_content_type("", await tags.current_generations(service, ["t"]))
            await tags.invalidate(service, ["t"])
            for n in range(5):
                await service.write(f"large{n}", PUT, bytes(MIB))
            await service.write("k", PUT, b"loaded before the forget", mark)
            line = TAG_KEY_PREFIX + "t"
            assert await service.memory.read(slot_of(line), line) is None
            await made.stop("cache-1")  # this drops the node's copy of the tag
            service = (await made.start("cache-1")).service
            await made.ready()
            found = await service.read("k")
            assert await tags.verify(service, found) is tags.INVALIDATED
            await tags.current_generations(service, ["t"])
            assert await tags.verify(service, found) is tags.INVALIDATED

    asyncio.run(scenario())


def test_delete_prefix__also_drops_the_copies_of_evicted_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dss.base.limits.BATCH_ITEMS_MAX", 3)

    async def scenario() -> None:
        async with cluster(tmp_path, options="?max_mib=4") as made:
            services = [node.service for node in made.nodes.values()]
            other = made.key_at("cache-1")
            keys = [other, *(f"p/{n}" for n in range(16))]
            for n, key in enumerate(keys):
                await services[n % 2].write(key, PUT, bytes(MIB))
            assert await services[0].memory.read(slot_of(other), other) is None
            hits = [service.diagnostics.stats().hits for service in services]
            after: str | None = ""
            while after is not None:
                after = (await delete_prefix(services[0], "p/", after)).next
            assert [service.diagnostics.stats().hits for service in services] == hits
            for service in services:
                assert [key for key in keys if (await service.read(key)).status != 404] == [other]

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("url", "found"),
    [
        ("sqlite:///m?max_mib=3", "from 4 to 65536"),
        ("sqlite:///m?max_mib=64MB", "from 4 to 65536"),
        ("sqlite:///m?size=64", "the only option is"),
        ("redis://127.0.0.1?max_mib=64", "give Redis a maxmemory"),
    ],
)
def test_invalid_size__error_names_the_valid_form(url: str, found: str) -> None:
    with pytest.raises(ValueError, match=found):
        parse_memory_url(url)


def test_size_option_of_dss_up__applies_only_to_its_own_file(tmp_path: Path) -> None:
    node = render_local(cluster_of(1, 1, 1), tmp_path, memory_mib=8)[-1]
    assert parse_memory_url(node.env["MEMORY_URL"])[0] == SqliteLocation(
        f"/{tmp_path}/memory.db", 8
    )
    both = UpOptions(data_dir=tmp_path, memory=f"sqlite://{tmp_path}/m", memory_mib=8)
    with pytest.raises(ConfigProblem, match="cannot be combined with --memory"):
        up(both, {}, io.StringIO())

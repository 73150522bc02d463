"""SQLite replays a `-wal` file after a crash, but never one from an earlier pass of a copy."""

import os
import shutil
from random import Random
from unittest.mock import Mock

import pytest
from sqlite_lab import SqliteLab

from dss.server.backing_store.sqlite import wal_file
from helpers.waiting import run

PAGE_BYTES = 4096
KEYS = [f"key-{number}" for number in range(40)]


async def write_randomly(node, rng, values, count):
    for key in rng.choices(KEYS, k=count):
        values[key] = rng.choice((None, rng.randbytes(8), rng.randbytes(rng.randrange(1, 3000))))
        await node.set(key, values[key])


async def assert_holds(lab, values):
    async with lab.node("") as node:
        assert {key: await node.get(key) for key in values} == values


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("seed", range(16))
def test_wal_file_of_the_first_pass_beside_the_final_database__is_ignored(tmp_path, seed):
    """A clean stop of 0.3.0 deletes the file, so the second pass does not replace it."""
    lab, rng, values = SqliteLab(tmp_path), Random(seed), {}

    async def main():
        async with lab.node("") as node:
            await write_randomly(node, rng, values, 20)
            if seed % 4:  # The file then has only a few pages.
                lab.checkpoint()
            await write_randomly(node, rng, values, rng.choice((1, 2, 10)))
            lab.save("first")
            await write_randomly(node, rng, values, rng.choice((1, 1, 10)))
        for name in ("memory.db-wal", "memory.db-shm"):
            lab.put_back("first", f"store/{name}")
        await assert_holds(lab, values)

    run(main())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("seed", range(16))
def test_power_fails_during_a_checkpoint__the_wal_file_is_replayed(tmp_path, seed):
    lab, rng, values = SqliteLab(tmp_path), Random(seed), {}

    async def main():
        async with lab.node() as node:
            await write_randomly(node, rng, values, 20)
            lab.checkpoint()
            await write_randomly(node, rng, values, rng.choice((1, 3, 20)))
            lab.save("crash")
        final = lab.file.read_bytes()
        lab.put_back("crash")
        with lab.file.open("r+b") as file:
            for offset in range(0, len(final), PAGE_BYTES):
                page = final[offset : offset + PAGE_BYTES]
                # With all rows of the slots in place, the database alone does not look behind.
                if b"node-" in page or rng.random() < seed % 4 / 3:
                    os.pwrite(file.fileno(), page, offset)
        async with lab.node() as node:
            assert {key: await node.get(key) for key in values} == values
        assert not lab.file.with_name("memory.db-wal.stale").exists()

    run(main())


def test_crash_while_only_fencing_tokens_change__the_start_scans_no_values(tmp_path, monkeypatch):
    lab = SqliteLab(tmp_path)

    async def main():
        async with lab.node() as node:
            await node.set("session", b"logged in")
            lab.checkpoint()
            await node.store.save_tokens("installation", b'{"1": 5}')
            lab.save("crash")
        lab.put_back("crash")
        monkeypatch.setattr(wal_file, "_has_later_write", scan := Mock(return_value=False))
        async with lab.node() as node:
            assert await node.store.tokens("installation") == b'{"1": 5}'
        assert not scan.called

    run(main())


def test_clean_stop__leaves_files_that_replace_those_of_the_first_pass(tmp_path):
    lab = SqliteLab(tmp_path)

    async def main():
        async with lab.node() as node:
            await node.set("session", b"logged in")
            lab.checkpoint("PASSIVE")
            lab.save("copy")
            await node.set("session", None)
        first = tmp_path / "copy/store/memory.db"
        assert int(lab.file.stat().st_mtime) > int(first.stat().st_mtime)
        shutil.copytree(lab.data, tmp_path / "copy", dirs_exist_ok=True)
        assert first.with_name("memory.db-wal").read_bytes() == b""

    run(main())

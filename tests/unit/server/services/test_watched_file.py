"""Tests the reloading of setting files: valid content is applied, invalid content is ignored."""

import asyncio
import logging
import os

from dss.base.errors import ConfigProblem
from dss.server.services.watched_file import WatchedFile
from helpers.waiting import run, until


def run_with_watched_file(scenario, path):
    async def within():
        loaded = []

        def on_change(text):
            if text == "bad":
                raise ConfigProblem("AUTH_TOKENS: expected something good.")
            changed = text not in loaded[-1:]
            loaded.append(text)
            return changed

        watched = WatchedFile("AUTH_TOKENS", str(path), on_change, poll_s=0.01)
        await watched.start()
        try:
            await scenario(loaded)
        finally:
            await watched.stop()

    run(within())


def test_rewritten_file__is_reloaded_once(tmp_path):
    path = tmp_path / "tokens.json"
    path.write_text("one\n")

    async def scenario(loaded):
        await until(lambda: loaded == ["one"])
        path.write_text("two")
        await until(lambda: loaded == ["one", "two"])
        path.write_text("two\n")
        await asyncio.sleep(0.05)
        assert loaded == ["one", "two"], "the same content is no change"

    run_with_watched_file(scenario, path)


def test_kubernetes_swaps_the_directory_link__seen_though_size_and_name_are_the_same(tmp_path):
    for version in ("one", "two"):
        (tmp_path / f"..{version}").mkdir()
        (tmp_path / f"..{version}" / "tokens.json").write_text(version)
        os.utime(tmp_path / f"..{version}" / "tokens.json", ns=(5, 5))
    data = tmp_path / "..data"
    data.symlink_to("..one")
    path = tmp_path / "tokens.json"
    path.symlink_to("..data/tokens.json")

    async def scenario(loaded):
        await until(lambda: loaded == ["one"])
        new = tmp_path / "..data_tmp"
        new.symlink_to("..two")
        new.rename(data)
        await until(lambda: loaded == ["one", "two"])

    run_with_watched_file(scenario, path)


def test_invalid_or_missing_file__is_reported_once_and_the_next_valid_one_is_loaded(
    tmp_path, caplog
):
    path = tmp_path / "tokens.json"
    path.write_text("one")

    async def scenario(loaded):
        await until(lambda: loaded == ["one"])
        path.write_text("bad")
        await until(lambda: caplog.records)
        await asyncio.sleep(0.05)
        path.unlink()
        await until(lambda: len(caplog.records) == 2)
        await asyncio.sleep(0.05)
        path.write_bytes(b"\xff\xfe\xff")
        await until(lambda: len(caplog.records) == 3)
        path.write_text("three")
        await until(lambda: loaded == ["one", "three"])

    with caplog.at_level(logging.ERROR):
        run_with_watched_file(scenario, path)
    messages = [record.getMessage() for record in caplog.records]
    assert messages == [
        "AUTH_TOKENS: expected something good. The node keeps the previous value.",
        f"AUTH_TOKENS_FILE: {path} cannot be read: No such file or directory. "
        "The node keeps the previous value.",
        f"AUTH_TOKENS_FILE: {path} cannot be read: it is not UTF-8 text. "
        "The node keeps the previous value.",
    ]

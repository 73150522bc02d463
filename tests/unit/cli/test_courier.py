"""Copying a backup from the pod that mounts its PVC to a node."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from aiohttp import test_utils

from dss.cli.http import CliError
from dss.cli.kube.courier import application, fetch


def _transfer(source: Path, target: Path, secret: bytes = b"ours") -> None:
    async def scenario() -> None:
        async with test_utils.TestServer(application(source, b"ours")) as server:
            await fetch(str(server.make_url("/")), secret, target)

    asyncio.run(scenario())


def test_files__arrive_byte_for_byte(tmp_path: Path) -> None:
    files = {"manifest.json": b"{}", "groups/16.gz": bytes(range(256)) * 4_096, "empty": b""}
    (tmp_path / "from/groups").mkdir(parents=True)
    for name, content in files.items():
        (tmp_path / "from" / name).write_bytes(content)
    _transfer(tmp_path / "from", tmp_path / "to")
    assert {name: (tmp_path / "to" / name).read_bytes() for name in files} == files


def test_node_of_another_cluster__gets_nothing(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(CliError, match="another cluster"):
        _transfer(tmp_path, tmp_path / "to", b"theirs")


def test_mistyped_path__is_named(tmp_path: Path) -> None:
    with pytest.raises(CliError, match=r"no backup in .*typo: check spec.restoreFrom.path"):
        _transfer(tmp_path / "typo", tmp_path / "to")

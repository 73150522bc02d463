"""Tests that an in-process node reads settings from mounted files and reloads them on change."""

import asyncio
import json
from functools import partial

import aiohttp
import pytest

from dss.server.config.config import load_node_config
from dss.server.node.node import Node
from dss.server.services import watched_file
from helpers.in_process.raft_nodes import make_links, specs
from helpers.waiting import until


def mounted(folder, name, text):
    """Write a file as Kubernetes mounts it: a symlink through `..data` into a versioned folder."""
    versions = len(list(folder.glob("..v*")))
    version = folder / f"..v{versions}"
    version.mkdir()
    for link in folder.iterdir():
        if link.is_symlink() and link.name not in ("..data", name):
            (version / link.name).write_text((folder / link.name).read_text())
    (version / name).write_text(text)
    swap = folder / "..data_tmp"
    swap.symlink_to(version.name)
    swap.replace(folder / "..data")
    if not (folder / name).exists():
        (folder / name).symlink_to(f"..data/{name}")
    return str(folder / name)


def peers(*nodes):
    return json.dumps([{name: getattr(n, name) for name in n.__struct_fields__} for n in nodes])


@pytest.fixture
def cache_node(tmp_path, monkeypatch):
    """Return a function that runs `scenario(node, http, etc)` on a single cache node.

    The node's settings are mounted files in the folder `etc`.
    """
    monkeypatch.setitem(watched_file.WatchedFile.__init__.__kwdefaults__, "poll_s", 0.02)
    etc = tmp_path / "etc"
    etc.mkdir()
    lock, cache = specs("lock-1", "cache-1")

    def run(scenario):
        async def within():
            config = load_node_config(
                {
                    "NODE_ID": "cache-1",
                    "NODE_ROLE": "cache",
                    "DATA_DIR": str(tmp_path / "data"),
                    "RAFT_PEERS_FILE": mounted(etc, "RAFT_PEERS", peers(lock)),
                    "QUEUE_NODES_FILE": mounted(etc, "QUEUE_NODES", "[]\n"),
                    "CACHE_PEERS_FILE": mounted(etc, "CACHE_PEERS", peers(cache)),
                    "CLUSTER_SECRET_FILE": mounted(etc, "secret", "s" * 32 + "\n"),
                    "MEMORY_URL_FILE": mounted(etc, "url", f"sqlite:///{tmp_path}/memory.db\n"),
                }
            )
            node = Node(config)
            ending = asyncio.get_running_loop().create_task(node.run())
            try:
                async with aiohttp.ClientSession(f"http://127.0.0.1:{cache.port}") as http:
                    await until(lambda: node._started and node.readiness() is None)
                    await scenario(node, http, etc)
                    async with asyncio.timeout(60):
                        return await ending
            finally:
                node._stop.set()

        return asyncio.run(within())

    return run


def test_all_settings_from_mounted_files__the_node_serves(cache_node):
    async def scenario(node, http, etc):
        async with http.put("/v1/cache/a", data=b"1") as response:
            assert response.status == 201
        node._stop.set()

    assert cache_node(scenario) == 0


def test_url_of_a_different_backing_store__node_exits_to_restart(cache_node, caplog):
    async def scenario(node, http, etc):
        mounted(etc, "url", "no url at all")
        await until(lambda: "MEMORY_URL: expected redis://" in caplog.text)
        assert not node._stop.is_set(), "a bad one is not followed"
        mounted(etc, "url", "redis://:hunter2@elsewhere:6379/0")

    assert cache_node(scenario) == 1
    assert "hunter2" not in caplog.text


def test_new_cluster_secret__is_reloaded_unless_invalid(cache_node, caplog):
    caplog.set_level("INFO")

    async def scenario(node, http, etc):
        mounted(etc, "secret", "short")
        await until(lambda: "CLUSTER_SECRET: expected 16 to 256" in caplog.text)
        mounted(etc, "secret", "n" * 32)
        await until(lambda: "CLUSTER_SECRET: reloaded from" in caplog.text)
        node._stop.set()

    assert cache_node(scenario) == 0
    assert "n" * 32 not in caplog.text


def test_member_metrics__name_missing_members_and_mark_added_ones_until_they_connect(cache_node):
    async def scenario(node, http, etc):
        def shows(*lines):
            return set(lines) <= set(node.registry.render().decode().splitlines())

        assert shows(
            'dss_member_up{member="cache-1"} 1.0',
            'dss_member_up{member="lock-1"} 0.0',
            'dss_member_joining{member="lock-1"} 0.0',
        )
        nodes = [node.config.me, *specs("cache-2", "cache-3")]
        for count in (2, 3):
            mounted(etc, "CACHE_PEERS", peers(*nodes[:count]))
            joining = [f'dss_member_joining{{member="{n.id}"}} 1.0' for n in nodes[1:count]]
            await until(partial(shows, *joining))
        links = make_links("cache-2", nodes, cluster=node.config.cluster_id, role="cache")
        await links.start()
        try:
            await until(partial(shows, 'dss_member_up{member="cache-2"} 1.0'))
        finally:
            await links.stop()
        await until(partial(shows, 'dss_member_up{member="cache-2"} 0.0'))
        assert shows('dss_member_joining{member="cache-2"} 0.0', joining[1])
        mounted(etc, "CACHE_PEERS", peers(node.config.me))
        await until(lambda: b'member="cache-3"' not in node.registry.render())
        node._stop.set()

    assert cache_node(scenario) == 0

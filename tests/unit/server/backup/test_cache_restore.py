"""The way of cache values into a backup, and from a restored lock node back into the cache."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from dss.base.errors import Conflict, DssError, Unavailable
from dss.server.backing_store.ports import StoreFull
from dss.server.core.metadata.commands import Origin
from dss.server.services.cache.backups import Importer, export
from dss.server.services.cache_restore import POLL_S, RESTORE, WARN_AFTER_FAILURES, CacheRestore
from dss.server.storage.cache_files import SavedValue
from helpers.fakes.transport import FakeTransport
from helpers.in_process.cache_cluster import cluster
from helpers.instant_timers import instant
from helpers.waiting import run

REVOKED = "celery/revoked/1"
FULL = Conflict(StoreFull.code, "the store is full")


async def importer_for(service):
    """Return a function that sends values to the importer of `service`."""
    transport = FakeTransport(Mock(), lambda node: transport)
    await Importer(service, transport, AsyncMock()).start()
    return lambda *values: RESTORE.call(transport, "cache", msgspec.msgpack.encode(values))


def test_import_and_export__keep_tags_and_newer_values_and_stop_at_a_full_file(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("dss.server.services.cache.backups.BACKUP_CACHE_READS_MAX", 2)
    monkeypatch.setattr("dss.server.common.internal_limits.BACKUP_CACHE_FILE_BYTES", 3)

    async def main():
        async with cluster(tmp_path, 1) as nodes:
            service = nodes.nodes["cache-1"].service
            send = await importer_for(service)
            await send(SavedValue("a", b"1", "x/y", 0, 0))
            await send(*[SavedValue(key, b"2", "x/y", 0, 0, ("tag",)) for key in "abcd"])
            found = [one and (one.value, one.tags) for one in await export(service, "axbcd", {})]
            assert found == [(b"1", ()), None, (b"2", ("tag",)), (b"2", ("tag",))]

    run(main())


def scripted_service(**write):
    return Mock(write=AsyncMock(**write), memory=Mock(unix_ms=lambda: 1_000))


@pytest.mark.parametrize(
    ("key", "ttl_ms", "saved_ms", "written"),
    [
        ("a", 0, 0, [0]),
        ("a", 101, 900, [1]),
        ("a", 100, 900, []),
        ("a", 5, 2_000, [5]),
        (REVOKED, 5, 0, [5]),
    ],
)
@instant
async def test_import__only_ordinary_values_have_aged_in_the_backup(key, ttl_ms, saved_ms, written):
    service = scripted_service(return_value=Mock(status=412))
    send = await importer_for(service)
    await send(SavedValue(key, b"", "", ttl_ms, saved_ms))
    assert [call.args[4] for call in service.write.call_args_list] == written


@instant
async def test_value_does_not_fit__the_import_fails_but_tries_the_other_values():
    service = scripted_service(side_effect=[FULL, Mock(status=412), Unavailable(""), KeyError()])
    send = await importer_for(service)
    values = [SavedValue(key, b"", "", 0, 0) for key in ("celery/task/1", REVOKED)]
    full, overlapping = await asyncio.gather(send(*values), send(), return_exceptions=True)
    assert isinstance(full, DssError)
    assert (full.code, overlapping.code) == (StoreFull.code, "overloaded")
    assert service.write.call_count == 2
    for value in values:
        with pytest.raises(DssError):
            await send(value)


def peers(*names):
    return [SimpleNamespace(id=name) for name in names]


class LockNode:
    """The seed, metadata, consensus, transport and configuration of a restored leader."""

    manifest, path = SimpleNamespace(name="backup", cache=[b"one", b"two"]), "restore-cache"
    version, table, origin, copied_unix_us = 1, (), Origin("backup", 100), 100
    node_id, raft_peers, cache_peers, queue_nodes = "a", peers("a", "b"), peers("x", "y"), 1
    leads, has_files, sync_status, table_after_sync, connected, failing = (
        True,
        True,
        200,
        (),
        "xy",
        "",
    )

    def __init__(self, **changes):
        vars(self).update(changes)
        self.sent = []
        self.too_large = set()
        transport = SimpleNamespace(peer=lambda node: node in self.connected, call=self.send)
        self.restore = CacheRestore(self, self, transport, self)

    def exists(self):
        return self.has_files

    def read(self, part):
        return part

    def remove(self):
        self.has_files = False

    def machine(self, group):
        return self

    def is_leader(self, group):
        return self.leads

    async def call(self, group, command):
        self.table = self.table_after_sync
        return self.sync_status, None

    async def send(self, node, method, body, timeout_ms):
        if node in self.failing:
            raise Unavailable("down")
        if RESTORE.request.decode(body) in self.too_large:
            raise FULL
        self.sent.append(RESTORE.request.decode(body))
        return RESTORE.response.encode(b"")


@pytest.fixture
def no_threads(monkeypatch):
    monkeypatch.setattr(
        asyncio, "to_thread", AsyncMock(side_effect=lambda call, *args: call(*args))
    )


@pytest.mark.parametrize(
    ("changes", "outcome"),
    [
        ({}, "sent"),
        ({"failing": "x"}, "sent"),
        ({"queue_nodes": 0, "leads": False}, "sent"),
        ({"leads": False}, "waiting"),
        ({"version": 0, "origin": None}, "waiting"),
        ({"sync_status": 503}, "waiting"),
        ({"table": [1], "leads": False}, "discarded"),
        ({"table_after_sync": [1]}, "discarded"),
        ({"origin": None}, "discarded"),
        ({"origin": Origin("other", 100)}, "discarded"),
        ({"cache_peers": []}, "discarded"),
        ({"has_files": False}, "discarded"),
        ({"queue_nodes": 0, "node_id": "b"}, "discarded"),
        ({"queue_nodes": 0, "copied_unix_us": 101}, "discarded"),
    ],
    ids=str,
)
@instant
async def test_lock_node__sends_its_copy_only_during_the_bootstrap(
    changes, outcome, no_threads, caplog
):
    caplog.set_level("INFO")
    node = LockNode(**changes)
    await node.restore.start()
    await asyncio.sleep(1)
    assert node.sent == ([b"one", b"two"] if outcome == "sent" else [])
    assert node.restore.is_pending == node.has_files == (outcome == "waiting")
    assert caplog.text.count("restored the cache values") == (outcome == "sent")


@instant
async def test_no_cache_node__the_restore_warns_at_once_and_then_rarely(no_threads, caplog):
    await LockNode(connected="").restore.start()
    for polls, warnings in ((0.5, 1), (WARN_AFTER_FAILURES - 1, 1), (1, 2)):
        await asyncio.sleep(polls * POLL_S)
        assert caplog.text.count("no cache node is connected") == warnings


@instant
async def test_store_is_full__the_later_files_are_sent_and_the_restore_waits(no_threads, caplog):
    node = LockNode()
    node.too_large.add(b"one")
    await node.restore.start()
    await asyncio.sleep(1)
    assert (node.sent, node.restore.is_pending, node.has_files) == ([b"two"], True, True)
    assert "the store is full" in caplog.text

    node.too_large.clear()
    await asyncio.sleep(1)
    assert (node.sent, node.restore.is_pending, node.has_files) == ([b"two", b"one"], False, False)

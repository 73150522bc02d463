"""The simulated cluster as `create_backup` sees it. Simulated time passes during each call."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from dss.base.errors import Unavailable
from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.base.levels import FEATURE_LEVEL
from dss.server.core.locks.machine import LockMachine
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import MarkBackup, MarkStep
from dss.server.engine.snapshotter import Export
from dss.server.storage.manifest import Part, digest
from simulation.backups.cluster import TIMEOUT_MS, Client, Cluster
from simulation.simnode import SimNode

TTL_MS: Final = 2_000


class Killed(BaseException):
    """The backup's process has been killed."""


class SimSource:
    """Implements `archive.Source` and `cut.Marks`.

    Args:
        requests_left: how many requests the backup sends before it is killed, or None.
    """

    def __init__(self, cluster: Cluster, backup: str, requests_left: int | None = None) -> None:
        self.backup = backup
        self._cluster = cluster
        self._requests_left = requests_left
        self._marked: set[int] = set()

    @property
    def marks(self) -> SimSource:
        return self

    def _pause(self) -> None:
        if self._requests_left is not None:
            if not self._requests_left:
                self._marked.clear()
                raise Killed
            self._requests_left -= 1
        self._cluster.sleep(self._cluster.rng.choice([1.0, 5.0, 20.0, 100.0]))

    def _step(self, group: int, step: MarkStep) -> Any:
        self._pause()
        results: list[Any] = []
        command = MarkBackup(self.backup, step, TTL_MS)
        self._cluster.submit(group - self._cluster.first_gid, command, results.append)
        self._cluster.wait_for(lambda: results, f"group {group} does not execute {command}")
        status, body = results[0]
        if status != 200:
            raise Unavailable(body["message"])
        return body

    def begin(self, group: int) -> int | None:
        began_ms = int(self._step(group, "begin").began_ms)
        self._marked.add(group)
        self._cluster.spawn(self._renew(group))
        return began_ms

    def _renew(self, group: int) -> Client:
        while group in self._marked:
            yield group - self._cluster.first_gid, MarkBackup(self.backup, "renew", TTL_MS)
            yield TTL_MS / 12

    def seal(self, group: int) -> None:
        self._step(group, "seal")

    def end(self, groups: Iterable[int]) -> None:
        for group in groups:
            self._marked.discard(group)
            self._step(group, "end")

    def _at_leader[T](self, group: int, start: Callable[[SimNode, Callable[[T], None]], None]) -> T:
        """Start a request at the group's leader, until one attempt calls its callback in time."""
        cluster = self._cluster
        results: list[T] = []
        retry_at_ms = 0.0

        def poll() -> bool:
            nonlocal retry_at_ms
            if not results and cluster.world.now >= retry_at_ms and cluster.leaders(group):
                retry_at_ms = cluster.world.now + TIMEOUT_MS
                node = cluster.rng.choice(cluster.leaders(group))
                node.run_now(partial(start, node, results.append))
            return bool(results)

        cluster.wait_for(poll, f"group {group} does not respond to the backup")
        return results[0]

    def state(self, group: int) -> tuple[Part, bytes]:
        self._pause()
        if group in (META_GROUP, LOCK_GROUP):
            locks = LockMachine()
            locks.set_level(0, 0, FEATURE_LEVEL)
            data = (self._cluster.metadata if group == META_GROUP else locks).snapshot()
            return Part(group, 1, 0, len(data), digest(data)), data
        exported: tuple[Part, bytes] = self._at_leader(group, partial(self._export, group))
        return exported

    def _export(
        self, group: int, node: SimNode, done: Callable[[tuple[Part, bytes]], None]
    ) -> None:
        def exported(export: Export | None) -> None:
            if export is not None:
                data = b"".join(export.pieces)
                export.release()
                done((Part(group, export.index, export.log_ms, len(data), digest(data)), data))

        def confirmed(machine: object) -> None:
            if machine is not None and node.engine is not None:
                node.engine.snapshotter.export(node.engine.groups[group], exported, self.backup)

        node.read(group, confirmed)

    def payloads(self, group: int, after: int, through: int) -> tuple[int, Payloads]:
        def read(node: SimNode, done: Callable[[tuple[int, Payloads]], None]) -> None:
            assert node.engine is not None
            manager = node.engine.payloads
            manager.groups[group].holds.renew(self.backup, after, through, node.now_ms())
            manager.reader.read_range(
                group, after, through, lambda end, found: done((end, found)) if end else None
            )

        return self._at_leader(group, read)

    def release(self, group: int) -> None:
        for node in self._cluster.nodes.values():
            if node.engine is not None:
                node.engine.payloads.groups[group].holds.release(self.backup)

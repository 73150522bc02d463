"""Finds a Redis primary through Sentinels, and notices their failovers."""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from redis.asyncio import Connection
from redis.exceptions import AuthenticationError, RedisError, ResponseError

from dss.base.tasks import TaskSet, supervised
from dss.server.backing_store.redis.pipeline import FAILURES, TIMED_OUT, Pipeline
from dss.server.backing_store.redis.server import Address, RedisServer
from dss.server.config.memory_url import Credentials, RedisLocation

POLL_S: Final = 0.25
"""How often each Sentinel is queried. After a planned failover, the old primary accepts writes for
about ten seconds, and then discards them. Only the Sentinels reveal the failover earlier.
"""


class SentinelServer(RedisServer):
    """Polls all Sentinels, and uses the primary with the newest configuration epoch.

    Args:
        on_moved: called when the Sentinels name another primary than the connected one.
    """

    def __init__(
        self,
        place: RedisLocation,
        credentials: Credentials,
        timeout_s: float,
        on_moved: Callable[[], None],
    ) -> None:
        super().__init__(place, credentials, timeout_s)
        self._on_moved = on_moved
        self._reports: dict[Address, tuple[int, Address] | str] = {}
        """For each Sentinel, its epoch and primary, or why it names none."""
        self._connected: tuple[int, Address] | None = None
        self._all_polled = asyncio.Event()
        self._tasks = TaskSet()
        self._unwatched = list(place.hosts)

    def close(self) -> None:
        super().close()
        self._tasks.cancel()

    async def connect(self) -> Connection:
        while self._unwatched:
            self._tasks.spawn(self._watch(self._unwatched.pop(0)), "sentinel")
        await self._all_polled.wait()
        reasons = [report for report in self._reports.values() if isinstance(report, str)]
        candidates = self._candidates()
        for address, epoch in candidates.items():
            try:
                async with asyncio.timeout(self._timeout_s / len(candidates)):
                    connection = await self._open_primary(address)
            except FAILURES as error:
                reasons.append(_reason(address, error))
                continue
            if next(iter(self._candidates()), address) in candidates:
                self._connected = epoch, address
                return connection
            await connection.disconnect(nowait=True)
            reasons.append("a failover is in progress")
        raise RedisError(f"no Sentinel names a working primary: {'; '.join(reasons)}")

    def _candidates(self) -> dict[Address, int]:
        """Return the primaries of the newest epoch with that epoch, the most reported first.

        An outdated primary may accept writes, which are lost later. An epoch below the connected
        one therefore counts only if most Sentinels report it, as after they were set up again.
        """
        reports = Counter(each for each in self._reports.values() if not isinstance(each, str))
        newest = max((epoch for epoch, _ in reports), default=0)
        known_epoch, known_address = self._connected or (0, None)
        return {
            address: epoch
            for (epoch, address), count in reports.most_common()
            if epoch == newest
            and (epoch >= known_epoch or address == known_address or 2 * count > len(self._reports))
        }

    async def _open_primary(self, address: Address) -> Connection:
        connection = await self._open(*address, self._place.database, self.credentials)
        try:
            await connection.send_command("ROLE")
            with suppress(ResponseError):  # The user may lack the command.
                if (await connection.read_response())[0] != b"master":
                    raise RedisError("the server is a replica")
        except BaseException:
            await connection.disconnect(nowait=True)
            raise
        return connection

    @supervised
    async def _watch(self, sentinel: Address) -> None:
        while True:
            try:
                await self._poll(sentinel)
            except FAILURES as error:
                self._record(sentinel, _reason(sentinel, error))
            await asyncio.sleep(POLL_S)

    async def _poll(self, sentinel: Address) -> None:
        service, timeout_s = self._place.service, self._timeout_s / 2
        async with asyncio.timeout(timeout_s):
            try:
                connection = await self._open(*sentinel, 0, self.credentials)
            except AuthenticationError:  # A Sentinel has the password of Redis, or none.
                connection = await self._open(*sentinel, 0, Credentials())
        pipeline = Pipeline(connection, timeout_s)
        try:
            while True:
                epoch = 0
                with suppress(ResponseError, ValueError):
                    fields = await pipeline.call("SENTINEL", "MASTER", service)
                    epoch = int(fields[fields.index(b"config-epoch") + 1])
                # Unlike the fields above, this address changes as soon as a replica is promoted.
                found = await pipeline.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", service)
                if found is None:
                    raise RedisError(f"the Sentinel does not monitor {service!r}")
                self._record(sentinel, (epoch, (found[0].decode(), int(found[1]))))
                await asyncio.sleep(POLL_S)
        finally:
            await pipeline.close("the poll has ended", nowait=True)

    def _record(self, sentinel: Address, report: tuple[int, Address] | str) -> None:
        is_news, self._reports[sentinel] = self._reports.get(sentinel) != report, report
        if len(self._reports) == len(set(self._place.hosts)):
            self._all_polled.set()
        if is_news and self._connected is not None and not isinstance(report, str):
            current = self._connected[1]
            if next(iter(self._candidates()), current) != current:
                self._on_moved()


def _reason(address: Address, error: Exception) -> str:
    return f"{address[0]}:{address[1]}: {str(error) or TIMED_OUT}"

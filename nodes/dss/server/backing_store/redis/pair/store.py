"""The request path of a Redis pair: every batch ends with a barrier (see decide.py)."""

import asyncio
import time
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace
from redis.exceptions import RedisError

from dss.server.backing_store.ports import MarkHolder, RoleRecord
from dss.server.backing_store.redis.pair.history import History
from dss.server.backing_store.redis.pair.keeper import Keeper
from dss.server.backing_store.redis.pair.mark_holder import PairMarkHolder
from dss.server.backing_store.redis.pair.probe import BARRIER, MIN_REPLICAS, observe
from dss.server.backing_store.redis.pipeline import Command, OnReplies, Pipeline
from dss.server.backing_store.redis.server import RedisServer
from dss.server.backing_store.redis.store import RedisStore
from dss.server.config.memory_url import Credentials, RedisLocation

_READ_MODE: Final[tuple[Command, ...]] = (("CONFIG", "GET", MIN_REPLICAS),)


class PairStore(RedisStore):
    """Releases a batch's replies once the standby has confirmed, or the primary runs alone.

    Reads wait too. A deposed primary could otherwise return a value that has been overwritten.
    """

    def __init__(
        self, place: RedisLocation, credentials: Credentials, cluster_id: str, record: RoleRecord
    ) -> None:
        super().__init__(place, credentials, cluster_id)
        # A name omits the port where it can, because turning TLS on may change the port.
        is_one_host = place.hosts[0][0] == place.hosts[1][0]
        servers = {
            f"{host}:{port}" if is_one_host else host: RedisServer(
                replace(place, hosts=((host, port),)), credentials, self._timeout_s
            )
            for host, port in place.hosts
        }
        self._keeper = Keeper(
            servers,
            record,
            History(self._prefix),
            self._marks,
            self._on_moved,
            self._record_loss,
            tls=place.tls is not None,
        )
        self.pair = self._keeper
        self._was_alone = False
        self._connecting: asyncio.Timeout | None = None

    async def start(self) -> None:
        self._keeper.start()
        await super().start()

    async def stop(self) -> None:
        await super().stop()
        await self._keeper.stop()

    def use_credentials(self, credentials: Credentials) -> None:
        for probe in self._keeper.probes.values():
            probe.server.credentials = credentials

    def mark_holders(self) -> list[MarkHolder]:
        servers = [probe.server for probe in self._keeper.probes.values()]
        return [PairMarkHolder(server, self._marks, self._timeout_s) for server in servers]

    async def _open(self) -> Pipeline:
        keeper = self._keeper
        await keeper.wait_for_target()
        # A primary that is too slow for the probe may still serve requests.
        if keeper.target:
            with suppress(RedisError):  # The advice below includes the probe's error.
                name, pipeline = await self._connect_to_target()
                self._pipeline = pipeline
                if keeper.may_serve(name, await observe(pipeline)) and name == keeper.target:
                    return pipeline
        raise RedisError(f"no primary: {keeper.status().advice or 'the connection has failed'}")

    async def _connect_to_target(self) -> tuple[str, Pipeline]:
        """Connect to the primary, and start again if it changes meanwhile."""
        while True:
            name, attempt = self._keeper.target, asyncio.timeout(None)
            try:
                async with attempt as self._connecting:
                    return name, await self._keeper.probes[name].connect(self._timeout_s)
            except TimeoutError:
                if not attempt.expired():
                    raise
            finally:
                self._connecting = None

    def _on_moved(self) -> None:
        super()._on_moved()
        attempt, self._connecting = self._connecting, None
        if attempt is not None:
            attempt.reschedule(0)

    def _transmit(self, pipeline: Pipeline, commands: list[Command], on_replies: OnReplies) -> None:
        deadline_s = time.monotonic() + self._timeout_s
        check = _READ_MODE if self._was_alone else BARRIER
        results: list[Any] = []

        def on_check(replies: list[Any], problem: str) -> None:
            nonlocal check
            errors = (str(each) for each in replies[-len(check) :] if isinstance(each, RedisError))
            if problem := problem or next(errors, ""):
                on_replies([], problem)
                return
            results.extend(replies[: -len(check)])
            self._was_alone = check is _READ_MODE and replies[-1][1:] == [b"0"]
            if self._was_alone or (check is BARRIER and replies[-1]):
                on_replies(results, "")
            elif time.monotonic() < deadline_s and pipeline.is_open:
                check = BARRIER if check is _READ_MODE else _READ_MODE
                pipeline.send(check, on_check)
            else:
                on_replies([], "the standby does not confirm")

        pipeline.send([*commands, *check], on_check)

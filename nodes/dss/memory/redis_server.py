"""Opens connections to the Redis in MEMORY_URL, with DNS lookup, Sentinel discovery and TLS.

The address is resolved for every new connection, because it can change after a restart or a
failover.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Final

from redis.asyncio import Connection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError

from dss.memory.redis_tls import TlsConnection, load_context
from dss.topology.memory_url import Credentials, RedisLocation

_PLAIN: Final = Credentials()


class RedisServer:
    """Locates one Redis server, directly or through Sentinels, and opens connections to it.

    Args:
        timeout_s: the timeout for connecting to one address. A `connect` call may try several
            addresses, and so take longer.
    """

    def __init__(self, place: RedisLocation, credentials: Credentials, timeout_s: float) -> None:
        self.credentials = credentials
        """The credentials for future connections. An open connection stays authenticated."""
        self.name = ",".join(f"{host}:{port}" for host, port in place.hosts)
        self._place = place
        self._timeout_s = timeout_s
        self._sentinels = list(place.hosts) if place.service else []
        self._lookups: dict[str, asyncio.Future[list[tuple[Any, ...]]]] = {}
        self._failed: dict[tuple[str, int], str] = {}
        """For each host and port, the address that most recently failed to connect."""

    def close(self) -> None:
        for lookup in self._lookups.values():
            lookup.cancel()

    async def connect(self) -> Connection:
        """Open a connection to the server or, with Sentinels, to the current master.

        Raises:
            RedisError, OSError, TimeoutError: the connection failed.
        """
        host, port = await self._master() if self._sentinels else self._place.hosts[0]
        return await self._open(host, port, self._place.database, self.credentials)

    async def _master(self) -> tuple[str, int]:
        """Return the master's address from the first Sentinel that knows it.

        That Sentinel is tried first the next time.
        """
        reason = ""
        for sentinel in list(self._sentinels):
            try:
                async with asyncio.timeout(self._timeout_s / (len(self._sentinels) + 1)):
                    found = await self._query_sentinel(*sentinel)
            except (RedisError, OSError, TimeoutError) as error:
                reason = f"{sentinel[0]}:{sentinel[1]}: {str(error) or 'timed out'}"
                continue
            if found is not None:
                self._sentinels.remove(sentinel)
                self._sentinels.insert(0, sentinel)
                return found[0].decode(), int(found[1])
            reason = f"{sentinel[0]}:{sentinel[1]} does not monitor {self._place.service!r}"
        raise RedisError(f"no Sentinel returned the master's address; last attempt: {reason}")

    async def _query_sentinel(self, host: str, port: int) -> list[bytes] | None:
        """Query one Sentinel for the master's address.

        If the Sentinel rejects the Redis password, connect again without a password.
        """
        try:
            connection = await self._open(host, port, 0, self.credentials)
        except AuthenticationError:
            connection = await self._open(host, port, 0, _PLAIN)
        try:
            await connection.send_command(
                "SENTINEL", "GET-MASTER-ADDR-BY-NAME", self._place.service
            )
            found: list[bytes] | None = await connection.read_response()
        finally:
            await connection.disconnect(nowait=True)
        return found

    async def _open(
        self, host: str, port: int, database: int, credentials: Credentials
    ) -> Connection:
        """Try each address of `host` in turn (such as IPv6, then IPv4) until one connects."""
        addresses = await self._addresses(host, port)
        # An address that drops packets uses up the whole timeout, so the next call starts after it.
        if (failed := self._failed.get((host, port))) in addresses:
            after = addresses.index(failed) + 1
            addresses = addresses[after:] + addresses[:after]
        for address in addresses:
            try:
                return await self._open_address(host, address, port, database, credentials)
            except AuthenticationError:
                raise
            except BaseException as error:
                self._failed[host, port] = address
                if address == addresses[-1] or not isinstance(error, RedisError | OSError):
                    raise
        raise OSError(f"{host} has no address")

    async def _open_address(
        self, host: str, address: str, port: int, database: int, credentials: Credentials
    ) -> Connection:
        options: dict[str, Any] = {
            "host": address,
            "port": port,
            "db": database,
            "username": credentials.username,
            "password": credentials.password,
            "retry": Retry(NoBackoff(), 0),
            "socket_connect_timeout": self._timeout_s,
            "socket_timeout": None,  # the caller applies its own timeout
            "protocol": 2,
        }
        if self._place.tls is None:
            connection = Connection(**options)
        else:
            # Each connection reads the files again, so renewed certificates need no restart.
            context = await asyncio.to_thread(load_context, self._place.tls)
            connection = TlsConnection(context, host, **options)
        try:
            await connection.connect()  # type: ignore[no-untyped-call]
        except BaseException:  # a timeout may leave the connection half open
            await connection.disconnect(nowait=True)
            raise
        return connection

    async def _addresses(self, host: str, port: int) -> list[str]:
        """Resolve `host` to its addresses, reusing a lookup that is already in progress.

        A DNS lookup takes seconds if the first name server is down, so the batch of Redis
        operations that needs it may time out. The lookup keeps running, and the next batch uses its
        result.
        """
        lookup = self._lookups.get(host)
        if lookup is None:
            loop = asyncio.get_running_loop()
            lookup = asyncio.ensure_future(loop.getaddrinfo(host, port, type=socket.SOCK_STREAM))
            lookup.add_done_callback(_retrieve)
            self._lookups[host] = lookup
        await asyncio.wait([lookup])  # a timeout here leaves the lookup for the next batch
        self._lookups.pop(host, None)
        return list(dict.fromkeys(str(each[4][0]) for each in lookup.result()))


def _retrieve(future: asyncio.Future[Any]) -> None:
    """Retrieve the future's exception, so that asyncio does not log it as never retrieved."""
    if not future.cancelled():
        future.exception()

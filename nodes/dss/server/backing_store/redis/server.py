"""Opens connections to the Redis in MEMORY_URL, with DNS lookup and TLS.

The address is resolved for every new connection, because it can change after a restart or a
failover.
"""

import asyncio
import socket
from typing import Any, Final

from redis.asyncio import Connection
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisError

from dss.server.backing_store.redis.tls import TlsConnection, load_context
from dss.server.config.memory_url import Credentials, RedisLocation

Address = tuple[str, int]
LOOKUP_WAIT_S: Final = 0.2
"""How long a connection waits for DNS before it uses the previous result. The name server may have
been on the machine whose loss made the connection necessary.
"""


class RedisServer:
    """Opens connections to one Redis server.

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
        self._redirect: Address | None = None
        self._resolved: dict[str, list[str]] = {}
        self._lookups: dict[str, asyncio.Future[list[tuple[Any, ...]]]] = {}
        self._failed: dict[tuple[str, int], str] = {}
        """For each host and port, the address that most recently failed to connect."""

    def close(self) -> None:
        for lookup in self._lookups.values():
            lookup.cancel()

    async def connect(self) -> Connection:
        """Open a connection to the server.

        Raises:
            RedisError, OSError, TimeoutError: the connection failed.
        """
        address, self._redirect = self._redirect or self._place.hosts[0], None
        return await self._open(*address, self._place.database, self.credentials)

    def redirect(self, host: str, port: int) -> None:
        """Send the next connection to the address in a MOVED error, whose host may be empty."""
        self._redirect = host or self._place.hosts[0][0], port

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
        # A timeout here leaves the lookup for the next batch.
        await asyncio.wait([lookup], timeout=LOOKUP_WAIT_S if host in self._resolved else None)
        if lookup.done():
            self._lookups.pop(host, None)
            error = lookup.exception()
            is_dns_down = isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN
            if not (is_dns_down and host in self._resolved):
                found = (str(each[4][0]) for each in lookup.result())
                self._resolved[host] = list(dict.fromkeys(found))
        return self._resolved[host]


def _retrieve(future: asyncio.Future[Any]) -> None:
    """Retrieve the future's exception, so that asyncio does not log it as never retrieved."""
    if not future.cancelled():
        future.exception()

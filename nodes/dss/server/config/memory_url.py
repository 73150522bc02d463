"""Parse MEMORY_URL, the address of the cache's backing store.

    sqlite:///path[?max_mib=N]
    redis://[[user]:password@]host[:port][/db]
    redis+pair://[[user]:password@]host[:port],host[:port][/db]
    redis+sentinel://[[user]:password@]host[:port],host[:port],…/NAME[/db]

The scheme `rediss` instead of `redis` enables TLS. A TLS URL may have a query string with the
redis-py options in TLS_OPTIONS.
"""

import re
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

import msgspec

from dss.base.redaction import repr_without, scrubbed
from dss.server.common.internal_limits import MEMORY_MIB_MAX, MEMORY_MIB_MIN

REDIS_PORT: Final = 6_379
SENTINEL_PORT: Final = 26_379
TLS_OPTIONS: Final = (
    "ssl_ca_certs",
    "ssl_certfile",
    "ssl_keyfile",
    "ssl_cert_reqs",
    "ssl_check_hostname",
)
_SCHEMES: Final = (
    "redis",
    "rediss",
    "redis+sentinel",
    "rediss+sentinel",
    "redis+pair",
    "rediss+pair",
)
_TLS_WORDS: Final = {
    "ssl_cert_reqs": ("required", "none"),
    "ssl_check_hostname": ("true", "false"),
}


class SqliteLocation(msgspec.Struct, frozen=True):
    """The location of a SQLite backing store."""

    path: str
    max_mib: int = 0
    """The size above which the store evicts values; 0 means unlimited."""


class RedisLocation(msgspec.Struct, frozen=True):
    """The location of a Redis backing store."""

    hosts: tuple[tuple[str, int], ...]
    """The (host, port) of the Redis server, of both servers of a pair, or of each Sentinel."""
    service: str
    """The master name to look up in Sentinel; empty if Sentinel is not used."""
    database: int
    tls: dict[str, str] | None
    """The TLS options, or None for a plain connection."""

    @property
    def is_pair(self) -> bool:
        return len(self.hosts) == 2 and not self.service

    @property
    def scheme(self) -> str:
        mode = "+sentinel" if self.service else "+pair" if self.is_pair else ""
        return f"redis{mode}" if self.tls is None else f"rediss{mode}"


class Credentials(msgspec.Struct, frozen=True):
    username: str | None = None
    password: str | None = None

    def __repr__(self) -> str:
        return repr_without(self, "password")


@scrubbed
def parse_memory_url(text: str) -> tuple[SqliteLocation | RedisLocation, Credentials]:
    """Return the backing store's location and credentials.

    Raises:
        ValueError: the URL is invalid. The message describes the invalid part, for use in an
            "expected ..., found ..." error. It never contains the password.
    """
    scheme = text.split(":", 1)[0]
    try:
        url = urlsplit(text)
        user, _, hosts = url.netloc.rpartition("@")
        servers = tuple(_server(host, scheme) for host in hosts.split(","))
    except ValueError:
        raise ValueError("a URL whose host or port cannot be read") from None
    if scheme == "sqlite":
        if not text.startswith("sqlite:///") or not url.path.strip("/"):
            raise ValueError("a sqlite URL without a path")
        if url.fragment or (url.query and not url.query.startswith("max_mib=")):
            raise ValueError(
                "a '?' or '#': write %3F or %23 in a path; the only option is ?max_mib=N"
            )
        return SqliteLocation(unquote(url.path), _max_mib(url.query)), Credentials()
    if scheme not in _SCHEMES:
        raise ValueError("a value with another scheme")
    if any(not host or port == 0 for host, port in servers):
        raise ValueError("a redis URL without a host or with port 0")
    path, service = url.path, ""
    if scheme.endswith("+sentinel"):
        service, _, rest = path.removeprefix("/").partition("/")
        path = f"/{rest}"
        if not service:
            raise ValueError("a Sentinel URL without the NAME of the master")
    elif scheme.endswith("+pair"):
        if len(servers) != 2 or servers[0] == servers[1]:
            raise ValueError("a pair URL without exactly two different servers")
    elif len(servers) > 1:
        raise ValueError("a redis URL with several hosts: use redis+pair:// or redis+sentinel://")
    if path not in ("", "/") and not re.fullmatch(r"/[0-9]{1,5}", path):
        raise ValueError("a redis URL whose database is not a number")
    if "max_mib=" in url.query:
        raise ValueError("max_mib, which is for SQLite: give Redis a maxmemory and a policy")
    tls = _tls_options(url.query) if scheme.startswith("rediss") else None
    name, _, password = user.partition(":")
    return (
        RedisLocation(servers, unquote(service), int(path.strip("/") or 0), tls),
        Credentials(unquote(name) or None, unquote(password) or None),
    )


def _max_mib(query: str) -> int:
    if not query:
        return 0
    found = re.fullmatch(r"max_mib=([0-9]{1,9})", query)
    if not found or not MEMORY_MIB_MIN <= int(found[1]) <= MEMORY_MIB_MAX:
        raise ValueError(
            f"a max_mib that is not an integer from {MEMORY_MIB_MIN} to {MEMORY_MIB_MAX}"
        )
    return int(found[1])


def _server(host: str, scheme: str) -> tuple[str, int]:
    one = urlsplit(f"//{host}")
    port = SENTINEL_PORT if scheme.endswith("+sentinel") else REDIS_PORT
    return one.hostname or "", port if one.port is None else one.port


def _tls_options(query: str) -> dict[str, str]:
    options = dict(parse_qsl(query, keep_blank_values=True))
    for name, value in options.items():
        words = _TLS_WORDS.get(name)
        if name not in TLS_OPTIONS or (words and value not in words) or not value:
            expected = " or ".join(words) if words else "a path"
            known = f"{name}: {expected}" if name in TLS_OPTIONS else ", ".join(TLS_OPTIONS)
            raise ValueError(f"an option other than {known}")
    return options

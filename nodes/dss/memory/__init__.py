"""The cache's main memory: `open_memory(url, cluster_id)` gives one behind `ports.Memory`,
`follow_url` hands it a new password.

* `ports.py`: main memory as the cache service sees it
* `ledger.py`: how a loss is noticed, so that no stale value is read
* `batching.py`: what both kinds share
* `listing.py`: which of the names that they find have a value
* `redis.py`: one Redis
* `redis_server.py`: how to reach it
* `redis_scripts.py`: its Lua scripts
* `redis_settings.py`: what it may lose by its own settings
* `embedded.py`: one SQLite file
* `tables.py`: its tables, and each operation on them
* `sqlite_library.py`: whether Python's SQLite can hold it
"""

from __future__ import annotations

from dss.base.errors import ConfigProblem
from dss.memory.embedded import EmbeddedMemory
from dss.memory.ports import Memory
from dss.memory.redis import RedisMemory
from dss.topology.memory_url import SqlitePlace, parse_memory_url

__all__ = ["AnotherMemory", "Memory", "follow_url", "open_memory"]


class AnotherMemory(Exception):
    """The URL names another place: it has to be claimed anew, by a process that starts with it."""


def open_memory(url: str, cluster_id: str) -> Memory:
    """The main memory that `url` names; nothing is connected or opened yet.

    Raises:
        ConfigProblem: the URL has none of the known forms. Never shows its password.
    """
    try:
        place, credentials = parse_memory_url(url)
    except ValueError as error:
        raise ConfigProblem(
            "MEMORY_URL: expected redis://[:password@]host:port/db or sqlite:///absolute/path, "
            f"found {error}. Example: MEMORY_URL=redis://redis:6379/0"
        ) from None
    if isinstance(place, SqlitePlace):
        return EmbeddedMemory(place.path, cluster_id, max_mib=place.max_mib)
    return RedisMemory(place, credentials, cluster_id)


def follow_url(memory: Memory, old: str, new: str) -> bool:
    """Use the credentials of `new` from the next connection on; whether they are others.

    Args:
        old: the URL that `memory` was opened with, or has followed last; both are valid.

    Raises:
        AnotherMemory: `new` differs in more than its credentials.
    """
    (before, known), (after, credentials) = parse_memory_url(old), parse_memory_url(new)
    if before != after:
        raise AnotherMemory
    if credentials == known:
        return False
    assert isinstance(memory, RedisMemory), "only redis URLs have credentials"
    memory.use_credentials(credentials)
    return True

"""The cache's backing store, in Redis or SQLite. `open_store` creates one from MEMORY_URL.

Start reading at `ports.py`.
"""

from importlib import import_module
from pathlib import Path
from typing import Final

from dss.base.errors import ConfigProblem
from dss.base.redaction import scrubbed
from dss.server.backing_store.ports import BackingStore, RoleRecord
from dss.server.backing_store.sqlite.store import SqliteStore
from dss.server.config.memory_url import SqliteLocation, parse_memory_url

__all__ = ["BackingStore", "StoreChanged", "open_store", "update_credentials"]

REDIS_LIBRARIES_MIN: Final = {"redis": 5, "hiredis": 3}
"""The major versions that the Redis store needs. The package accepts older ones, so that the client
installs beside an application's pins. The Redis store is therefore imported only after a check.
"""


class StoreChanged(Exception):
    """The new MEMORY_URL names a different backing store, which requires a restart of the node."""


@scrubbed
def open_store(
    url: str, cluster_id: str, roles: RoleRecord | None = None, data_dir: Path | None = None
) -> BackingStore:
    """Create the backing store client for `url`, without connecting yet. A pair needs `roles`.

    A SQLite store keeps a record in the node's `data_dir`, by which it notices an older file.

    Raises:
        ConfigProblem: the URL is invalid, or a library is too old. The message has no password.
    """
    try:
        place, credentials = parse_memory_url(url)
    except ValueError as error:
        raise ConfigProblem(
            "MEMORY_URL: expected redis://[:password@]host:port/db or sqlite:///absolute/path, "
            f"found {error}. Example: MEMORY_URL=redis://redis:6379/0"
        ) from None
    if isinstance(place, SqliteLocation):
        return SqliteStore(place.path, cluster_id, max_mib=place.max_mib, data_dir=data_dir)
    _check_redis_libraries()
    from dss.server.backing_store.redis.pair.store import PairStore
    from dss.server.backing_store.redis.store import RedisStore

    if place.is_pair:
        assert roles is not None
        return PairStore(place, credentials, cluster_id, roles)
    return RedisStore(place, credentials, cluster_id)


def _check_redis_libraries() -> None:
    for name, major in REDIS_LIBRARIES_MIN.items():
        installed = import_module(name).__version__
        if int(installed.partition(".")[0]) < major:
            needed = " ".join(f"'{each}>={low}'" for each, low in REDIS_LIBRARIES_MIN.items())
            raise ConfigProblem(
                f"MEMORY_URL: the Python package {name} {installed} is too old for a cache node on "
                f"Redis. Run `pip install {needed}`, give the nodes their own environment, or use "
                "a sqlite:// URL"
            )


def update_credentials(memory: BackingStore, old: str, new: str) -> bool:
    """Use the credentials in URL `new` for future connections to the backing store.

    Return True if the credentials changed.

    Args:
        old: the URL that `memory` currently uses. Both URLs must be valid.

    Raises:
        StoreChanged: the URLs differ in more than their credentials.
    """
    (before, known), (after, credentials) = parse_memory_url(old), parse_memory_url(new)
    if before != after:
        raise StoreChanged
    if credentials == known:
        return False
    from dss.server.backing_store.redis.store import RedisStore

    assert isinstance(memory, RedisStore), "only redis URLs have credentials"
    memory.use_credentials(credentials)
    return True

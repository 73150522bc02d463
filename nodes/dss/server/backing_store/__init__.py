"""The cache's backing store, in Redis or SQLite. `open_store` creates one from MEMORY_URL.

Start reading at `ports.py`.
"""

from pathlib import Path

from dss.base.errors import ConfigProblem
from dss.base.redaction import scrubbed
from dss.server.backing_store.ports import BackingStore, RoleRecord
from dss.server.backing_store.sqlite.store import SqliteStore
from dss.server.config.memory_url import SqliteLocation, parse_memory_url
lazy from dss.server.backing_store.redis.pair.store import PairStore
lazy from dss.server.backing_store.redis.store import RedisStore

__all__ = ["BackingStore", "StoreChanged", "open_store", "update_credentials"]


class StoreChanged(Exception):
    """The new MEMORY_URL names a different backing store, which requires a restart of the node."""


@scrubbed
def open_store(
    url: str, cluster_id: str, roles: RoleRecord | None = None, data_dir: Path | None = None
) -> BackingStore:
    """Create the backing store client for `url`, without connecting yet. A pair needs `roles`.

    A SQLite store keeps a record in the node's `data_dir`, by which it notices an older file.

    Raises:
        ConfigProblem: the URL is invalid, or SQLite is too old. The message has no password.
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
    if place.is_pair:
        assert roles is not None
        return PairStore(place, credentials, cluster_id, roles)
    return RedisStore(place, credentials, cluster_id)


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
    assert isinstance(memory, RedisStore), "only redis URLs have credentials"
    memory.use_credentials(credentials)
    return True

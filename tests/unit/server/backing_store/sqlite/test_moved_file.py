"""The SQLite store acknowledges nothing that its next start would not find."""

import pytest

from dss.server.backing_store.ports import Stored, StoreUnavailable
from dss.server.backing_store.sqlite.store import SqliteStore
from helpers.waiting import run


@pytest.mark.parametrize("is_replaced", [False, True])
def test_file_is_moved__requests_fail_until_it_is_back(tmp_path, is_replaced):
    async def main():
        store = SqliteStore(str(path := tmp_path / "memory.db"), "test")
        await store.start()
        try:
            version = (await store.acquire_slots("me", 1, [0]))[0]
            await store.write(0, "key", Stored(b"kept", version + 1, "", 0))
            aside = path.rename(tmp_path / "aside")
            if is_replaced:
                path.touch()
            with pytest.raises(StoreUnavailable, match="Put it back"):
                await store.write(0, "key", Stored(b"refused", version + 2, "", 0))
            aside.rename(path)
            assert (await store.read(0, "key")).value == b"kept"
        finally:
            await store.stop()

    run(main())

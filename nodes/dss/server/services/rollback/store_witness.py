"""Keeps a cache node's record of fencing tokens in the backing store.

An external store is often the only thing that survives when all volumes return to a snapshot.
"""

import asyncio
import time
from contextlib import suppress
from typing import Final

import msgspec

from dss.base.errors import DssError
from dss.base.tasks import BackgroundService, supervised
from dss.server.backing_store.ports import BackingStore
from dss.server.common.periodic import aligned_delay_s
from dss.server.services.installation import Installation
from dss.server.services.rollback.witness import WAIT_S, Tokens, Witness, merged

WRITE_INTERVAL_S: Final = 0.25
POLL_INTERVAL_S: Final = 1.0
STARTUP_POLL_S: Final = 0.025
"""The other nodes wait for the first report, so a starting node retries at this interval."""
STOP_TIMEOUT_S: Final = 0.5

_decode_tokens = msgspec.json.Decoder(Tokens).decode


class StoreWitness(BackgroundService):
    """Merges the node's record with the store's. The store has one for each installation."""

    def __init__(self, store: BackingStore, witness: Witness, installation: Installation) -> None:
        super().__init__()
        self._store = store
        self._witness = witness
        self._installation = installation
        self._synced: tuple[str, str, dict[int, int]] | None = None
        """The result of `_state` at the last successful exchange with the store."""

    async def stop(self) -> None:
        await super().stop()
        if self._synced is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await self._sync()

    @supervised
    async def _run(self) -> None:
        eager_until_s = time.monotonic() + WAIT_S
        has_grown = self._witness.has_grown
        while True:
            has_grown.clear()
            if await self._sync():
                await asyncio.sleep(WRITE_INTERVAL_S)
            is_awaited = not self._witness.is_settled and time.monotonic() < eager_until_s
            delay_s = STARTUP_POLL_S if is_awaited else aligned_delay_s(POLL_INTERVAL_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await has_grown.wait()

    def _state(self) -> tuple[str, str, dict[int, int]]:
        return self._installation.id, self._store.tenancy.owner, self._installation.tokens

    async def _sync(self) -> bool:
        """Exchange the records if anything has changed. Return True if this wrote to the store."""
        state = self._state()
        if state == self._synced:
            return False
        installation, _, known = state
        try:
            stored = _decoded(await self._store.tokens(installation))
        except DssError:
            self._witness.report_store(self._store.tenancy.owner, None)
            return False
        owner = self._store.tenancy.owner
        # A node with an empty directory can use the store before it has learned its id.
        is_own = installation == self._installation.id and owner in ("", installation)
        self._witness.report_store(owner, stored if is_own else None)
        record = merged(stored, known)
        must_write = is_own and record != stored
        if must_write:
            try:
                await self._store.save_tokens(installation, msgspec.json.encode(record))
            except DssError:
                return True
        self._synced = state
        return must_write


def _decoded(stored: bytes) -> dict[int, int]:
    """Return the plausible part of a stored record, which may be missing or damaged."""
    try:
        return merged({}, _decode_tokens(stored))
    except msgspec.MsgspecError, UnicodeDecodeError:
        return {}

"""Finds out whether the installation that has marked a store is still running.

Idle cache nodes write nothing, but they read the mark every two seconds, and write their id over
`unclaimed`. Release 0.3.0 does so too. A *challenge* therefore replaces the mark with `unclaimed`,
and waits for the id to come back. The owner keeps serving throughout.

A second field holds the former mark and a random token. Nodes of this release take the mark from
there, so the challenger's peers do not claim the store, even if the challenger crashes midway.

A challenge changes only the mark, on servers that accept writes. It changes no role in a pair.
"""

import asyncio
import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from dss.base.errors import Conflict
from dss.server.backing_store.ports import MarkHolder, NoPrimary, StoreUnavailable
from dss.server.backing_store.tenancy import CHECK_INTERVAL_S, Marking

WAIT_S: Final = 3 * CHECK_INTERVAL_S
"""How long the owner has to respond. Within this time, it would also give its pair a primary."""
POLL_S: Final = 0.25


async def check_stopped(holders: Sequence[MarkHolder], mark: str) -> bool:
    """Return True if the store has `mark` and its owner is silent, or False for another mark.

    Raises:
        Conflict: the owner is running, or the store does not allow the check.
    """
    challenge = Marking(mark, secrets.token_hex(8))
    try:
        challenged = await _place(holders, challenge)
        if challenged is None:
            return False
        deadline_s = time.monotonic() + WAIT_S
        while challenged and time.monotonic() < deadline_s:
            await asyncio.sleep(POLL_S)
            for holder in challenged:
                _require_unanswered(await holder.read(), challenge)
        for holder in challenged:
            if not await holder.swap(challenge, Marking(mark)):
                _require_unanswered(await holder.read(), challenge)
    except StoreUnavailable as error:
        raise Conflict(
            "not_adopted", f"cannot check that the store's owner has stopped: {error.message}"
        ) from error
    finally:
        await asyncio.gather(*(_withdraw(holder, challenge) for holder in holders))
    return True


async def _place(holders: Sequence[MarkHolder], challenge: Marking) -> list[MarkHolder] | None:
    """Return the holders that have accepted the challenge, or None if none has its mark.

    The list is empty for a pair that has stayed without a primary, which no running owner allows.
    """
    deadline_s = time.monotonic() + WAIT_S
    while True:
        challenged: list[MarkHolder] = []
        errors: list[StoreUnavailable] = []
        for holder in holders:
            try:
                found = await holder.read()
                if found.mark != challenge.mark:
                    continue
                if not await holder.swap(found, challenge):
                    raise StoreUnavailable("its mark keeps changing")
                challenged.append(holder)
            except StoreUnavailable as error:
                errors.append(error)
        if challenged or not errors:
            return challenged or None
        if time.monotonic() >= deadline_s:
            for failure in errors:
                if not isinstance(failure, NoPrimary):
                    raise failure
            return []
        await asyncio.sleep(POLL_S)


def _require_unanswered(found: Marking, challenge: Marking) -> None:
    if found == Marking(challenge.mark):
        raise Conflict(
            "not_adopted",
            f"installation {challenge.mark} is running, and uses this store. Correct MEMORY_URL, "
            "or first stop all cache nodes of that installation for good",
        )
    if found != challenge:
        raise Conflict("not_adopted", "another adoption is under way. See: dss store status")


async def _withdraw(holder: MarkHolder, challenge: Marking) -> None:
    with suppress(StoreUnavailable):  # The owner or the next adoption removes the challenge.
        if await holder.read() == challenge:
            await holder.swap(challenge, Marking(challenge.mark))

"""Load leases: single-flight loading of a missing value across the cluster.

When several clients miss the same key, the key's home node grants one of them a lease to load the
value, and the others wait for it. The public API calls a load lease a *claim*. core/mesi keeps the
leases; this module combines them with tag-based invalidation (tags.py).

A client receives its lease as a token. Each cache tag has a *generation*, a version number that
changes whenever the tag is invalidated. The token holds the lease number, and the generations that
the value's tags had when the lease was granted. The loaded value is stored with those generations.
If a tag is invalidated during the load, the value therefore counts as invalidated too.
"""

import asyncio
from collections.abc import Sequence

import msgspec

from dss.base.errors import Invalid
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import DELETE
from dss.server.services.cache import tags
from dss.server.services.cache.errors import served_elsewhere, to_error
from dss.server.services.cache.service import CacheService


async def get_or_acquire(
    service: CacheService,
    key: str,
    *,
    load_ms: int,
    wait_ms: int,
    stale_ms: int = 0,
    tag_names: Sequence[str] = (),
    states: tags.States = tags.NO_STATES,
) -> tuple[CacheResult, str]:
    """Read a value, or acquire the lease to load it.

    Args:
        load_ms: how long the lease lasts.
        wait_ms: how long to wait for a value that another client is loading.
        stale_ms: also grant a lease if the value expires within this time (refresh-ahead).
        tag_names: the tags that the loaded value will have.

    Returns:
        The result of the read, and the lease token. The token is empty if no lease was granted.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + wait_ms / 1000
    lease = 0
    try:
        for _ in range(tags.RETRIES_MAX):
            remaining_ms = max(0, round((deadline - clock()) * 1000))
            result = await service.claim(
                key, load_ms=load_ms, wait_ms=remaining_ms, stale_ms=stale_ms
            )
            lease = result.claim
            visible = await tags.verify(service, result, states)
            if visible is not tags.INVALIDATED:
                break
            await tags.delete_if_invalidated(service, key, states)
        if not lease:
            return visible, ""
        if visible.status >= 400 and visible.status != 404:
            raise to_error(visible)
        # Read the generations only now: an invalidation during the wait for the lease does not
        # apply to a load that starts after it.
        generations = await tags.current_generations(service, tag_names, states)
    except BaseException:  # includes cancellation, when the client disconnects
        if lease:
            service.write(key, DELETE, claim=lease)
        raise
    return visible, _encode_token(lease, generations)


def release(
    service: CacheService, key: str, token: str, *, failed: bool = False
) -> asyncio.Future[CacheResult]:
    """Release the lease to load `key`, without storing a value.

    The lease passes to the next client that is waiting for the value.

    Args:
        failed: the load produced no value. No waiting client then gets the lease, and all of them
            stop waiting.

    Raises:
        Invalid: `token` is not a lease token.
        DssError: this node cannot reach the key's home.
    """
    unreached = service.unreached_homes().get(service.ring.home(key))
    if unreached is not None and unreached.owner:
        raise to_error(served_elsewhere(unreached.owner))
    return service.write(key, DELETE, claim=decode_token(token)[0], failed=failed)


def _encode_token(lease: int, generations: tags.Generations) -> str:
    return f"{lease}.{tags.encode_generations(generations)}" if generations else str(lease)


def decode_token(token: str) -> tuple[int, tags.Generations]:
    """Decode the token of a load lease, which is a client's right to load a missing value.

    Return the lease number, and the versions that the value's cache tags had when the lease was
    granted. Raise Invalid if the token is malformed.
    """
    number, _, encoded = token.partition(".")
    try:
        lease, generations = int(number), tags.decode_generations(encoded)
    except ValueError, msgspec.DecodeError:
        lease, generations = 0, {}
    if not 0 < lease < 2**63:
        raise Invalid("claim: expected the `claim` value from a claim response", field="claim")
    return lease, generations

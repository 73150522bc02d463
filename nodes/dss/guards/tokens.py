"""The fencing rules that all guards share, and an in-memory guard.

An *exclusive* access is rejected if any larger token of the lock has been seen. A *shared* access
is rejected only if a larger token has been seen in an exclusive access. The rule is weaker because
concurrent readers each have their own token, and only a later writer makes those tokens stale.

A guard cannot check a *semaphore's* tokens, because the token of a holder that has lost its permit
may be larger or smaller than the tokens that are still valid. Only the cluster can check semaphore
tokens (`POST /v1/locks/{name}/verify`).
"""

import threading

from dss.base.errors import Conflict


class StaleToken(Conflict):
    """The guard has seen a newer fencing token, so the caller has lost its lock. Nothing was done.

    Attributes:
        token: the fencing token that the caller sent.
        newest: the newer token that made it stale, if known.

    Example:
        fences = MemoryFences()
        fences.check("orders/42", 8)
        try:
            fences.check("orders/42", 7)
        except StaleToken as stale:
            print(stale.token, stale.newest)
    """

    def __init__(self, name: str, token: int, newest: int | None = None) -> None:
        seen = "a newer one" if newest is None else str(newest)
        super().__init__(
            "stale_token",
            f"token {token} of lock {name!r} is stale: {seen} has been seen; acquire it again "
            "(holders of a shared lock: check with mode='shared')",
        )
        self.token = token
        self.newest = newest


def check_mode(mode: str) -> bool:
    """Return True for mode `shared` and False for `exclusive`. Raise ValueError for any other."""
    if mode == "semaphore":
        raise ValueError(
            "a semaphore's tokens cannot be fenced: permits are released in any order, so a "
            "smaller token may be valid while a larger one is not. Check each token with the "
            "cluster (POST /v1/locks/{name}/verify), or use a separate lock for each resource"
        )
    if mode not in ("exclusive", "shared"):
        raise ValueError(f"mode is 'exclusive' or 'shared', not {mode!r}")
    return mode == "shared"


class MemoryFences:
    """Rejects stale fencing tokens for a resource in the same process. It is thread-safe.

    It keeps one entry per lock name in memory indefinitely, and loses them all when the process
    exits. If either is a problem, store the tokens next to the data with SqlGuard or RedisGuard.

    Example:
        fences = MemoryFences()
        fences.check("orders/42", 7)  # before each access to the protected resource
        fences.check("catalogue", 8, "shared")  # as a reader
    """

    def __init__(self) -> None:
        self._seen: dict[str, tuple[int, int]] = {}
        """Maps a lock name to (largest token seen, largest token seen in an exclusive access)."""
        self._mutex = threading.Lock()

    def check(self, name: str, token: int, mode: str = "exclusive") -> None:
        """Record the fencing token of lock `name`, or raise StaleToken if the token is outdated.

        Args:
            mode: `exclusive` for a writer, whose token is outdated once any larger token has been
                seen. `shared` for a reader, whose token is outdated only by a writer's larger
                token.
        """
        shared = check_mode(mode)
        with self._mutex:
            newest, newest_exclusive = self._seen.get(name, (0, 0))
            minimum = newest_exclusive if shared else newest
            if token < minimum:
                raise StaleToken(name, token, minimum)
            self._seen[name] = (max(newest, token), newest_exclusive if shared else token)

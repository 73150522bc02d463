"""Tag invalidation under simulated faults (cache_tag_clients.py)."""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from cache_tag_clients import simulate_tags
from msgspec.structs import replace

from dss.base.errors import DssError
from dss.server.core.mesi.messages import TAGS
from dss.server.services.cache import load_leases, operations, tags

QUICK_SEEDS = range(8)
SIM_SEEDS = [range(first, first + 100) for first in range(100, 400, 100)]


def run_seeds(seeds: range) -> Counter[str]:
    counts: Counter[str] = Counter()
    for seed in seeds:
        try:
            counts.update(simulate_tags(seed))
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    return counts


@pytest.mark.parametrize(
    "seeds",
    [QUICK_SEEDS, *(pytest.param(seeds, marks=pytest.mark.sim) for seeds in SIM_SEEDS)],
    ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}",
)
def test_tags_under_faults__no_read_returns_an_invalidated_value(seeds: range) -> None:
    counts = run_seeds(seeds)
    assert len(counts) == 6, counts
    assert all(counts.values()), counts


def test_same_seed__gives_the_same_run() -> None:
    assert simulate_tags(3) == simulate_tags(3)


def ignore_failed_invalidations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Report success even if the tag was not written. Only a fault can expose this."""
    invalidate = tags.invalidate

    async def buggy(*args: Any) -> None:
        with suppress(DssError):
            await invalidate(*args)

    monkeypatch.setattr(tags, "invalidate", buggy)


def trust_uncached_tags(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat a tag as unchanged if this node has no copy of it."""
    verify_locally = tags.verify_locally

    def buggy(service: Any, stored: Any) -> Any:
        content_type = stored.content_type.partition(TAGS)[0]
        return verify_locally(service, stored) or replace(stored, content_type=content_type)

    monkeypatch.setattr(tags, "verify_locally", buggy)


def tag_loaded_values_late(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a loaded value the generations at the time of its write, not of its lease."""
    put = operations.put

    def buggy(service: Any, item: Any, *conditions: Any, lease_token: str = "") -> Any:
        if lease_token:
            lease, generations = load_leases.decode_token(lease_token)
            item.tags, lease_token = list(generations), str(lease)
        return put(service, item, *conditions, lease_token=lease_token)

    monkeypatch.setattr(operations, "put", buggy)


@pytest.mark.parametrize(
    ("plant", "first_seed"),
    [(ignore_failed_invalidations, 0), (trust_uncached_tags, 3), (tag_loaded_values_late, 44)],
)
def test_planted_bug__is_found(
    plant: Callable[[pytest.MonkeyPatch], None], first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first seed finds the bug. The later ones are a reserve for when the code changes."""
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=r"after its tag '\w+' was invalidated"):
        run_seeds(range(first_seed, first_seed + 200))

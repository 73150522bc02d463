"""Loads the cache service of this release and the previous one, and runs both in virtual time."""

import importlib
import random
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Final
from unittest.mock import patch

RELEASED: Final = "0d4205d5"
SLOTS: Final = 12
"""With this few hash slots, a takeover is cheap, and the workload can use every slot."""
UNIX_START_MS: Final = 1_800_000_000_000
_MODULES: Final = (
    "backing_store.batching",
    "backing_store.ports",
    "backing_store.sqlite.tables",
    "config.nodes",
    "core.ring.ring",
    "services.cache.agreement",
    "services.cache.backing_store",
    "services.cache.failover_feed",
    "services.cache.process",
    "services.cache.service",
    "services.cache.store_monitor",
)


@cache
def load(*, old: bool) -> SimpleNamespace:
    """Return a release's modules, each under the last part of its name."""
    if not old:
        return _import_modules()
    command = ["git", "-C", str(Path(__file__).parents[2]), "archive", RELEASED, "nodes"]
    packed = subprocess.run(command, capture_output=True, check=False)  # noqa: S603
    if packed.returncode:
        raise SystemExit(f"the repository has no commit {RELEASED}: fetch its whole history")
    current = _remove_modules()
    try:
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run(["tar", "-xC", folder], input=packed.stdout, check=True)  # noqa: S603, S607
            with patch.object(sys, "path", [f"{folder}/nodes", *sys.path]):
                release = _import_modules()
            assert release.service.__file__.startswith(folder), release.service
            return release
    finally:
        _remove_modules()
        sys.modules.update(vars(current))


def _import_modules() -> SimpleNamespace:
    modules = {
        name.split(".")[-1]: importlib.import_module(f"dss.server.{name}") for name in _MODULES
    }
    return SimpleNamespace(**modules, make_ring=cache(modules["ring"].Ring))


def _remove_modules() -> SimpleNamespace:
    names = [name for name in sys.modules if name.partition(".")[0] == "dss"]
    return SimpleNamespace(**{name: sys.modules.pop(name) for name in names})


def simulated(release: SimpleNamespace, now_ms: Callable[[], int], rng: random.Random) -> ExitStack:
    """Return a context in which a release uses this clock, and a key is the number of its slot."""
    clock = SimpleNamespace(
        monotonic=lambda: now_ms() / 1_000, time_ns=lambda: (UNIX_START_MS + now_ms()) * 1_000_000
    )
    stack = ExitStack()
    for module in (release.agreement, release.batching, release.tables):
        stack.enter_context(patch.object(module, "time", clock))
    stack.enter_context(patch.multiple(release.ring, SLOTS=SLOTS, slot_of=int))
    stack.enter_context(patch.multiple(release.backing_store, SLOTS=SLOTS))
    stack.enter_context(
        patch.multiple(
            release.process,
            slot_of=int,
            Ring=lambda nodes: release.make_ring(tuple(sorted(nodes))),
            secrets=SimpleNamespace(token_hex=lambda _: rng.randbytes(4).hex()),
        )
    )
    return stack

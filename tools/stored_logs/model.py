"""The format of the stored logs, and the parts that the recorder shares with the tests."""

import lzma
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, Final, Literal
from unittest import mock

import msgspec

ROOT: Final = Path(__file__).parents[2]
STORED: Final = ROOT / "tests/stored_logs"
UNRELEASED: Final = "unreleased"
RELEASES: Final = {
    1: "5fd9fb0",
    2: "5fd9fb0",
    3: "5f3ce5a",
    4: "b578516",
    5: "d3ef886",
    6: "9869a09",
    7: "0d4205d5",
    8: UNRELEASED,
}
"""The commit that records each feature level. The working tree records an unreleased level."""

NODE_LEVELS: Final = (5, 6)
"""The levels with a stored data directory: those below 7 whose release has `dss serve`."""

_MACHINE_MODULE: Final = re.compile(r"dss\.(server\.)?core\.(locks|queue|meta)")

type Kind = Literal["locks", "queues", "metadata"]


class Step(msgspec.Struct, omit_defaults=True):
    """One log entry. An entry with neither `payload` nor `level` is the no-op of a new leader."""

    log_ms: int
    payload: bytes = b""
    level: int = 0
    observed: dict[str, Any] = {}
    """What `apply_step` returned in the release."""
    snapshot: bytes = b""
    """The release's snapshot after this entry, if it took one. The last entry always has one."""


class StoredLog(msgspec.Struct):
    """A Raft group's whole log, from index 1."""

    name: str
    kind: Kind
    limits: dict[str, int]
    """The limits that were lowered, so that a short log reaches them."""
    real_limits: dict[str, int]
    """The values of those limits in the release."""
    steps: list[Step]


def path_of(level: int) -> Path:
    return STORED / f"level-{level}.msgpack.xz"


def save(level: int, logs: list[StoredLog]) -> None:
    path_of(level).write_bytes(lzma.compress(msgspec.msgpack.encode(logs)))


@cache
def load(level: int) -> list[StoredLog]:
    data = lzma.decompress(path_of(level).read_bytes())
    return msgspec.msgpack.decode(data, type=list[StoredLog])


def apply_step(machine: Any, index: int, step: Step) -> dict[str, Any]:
    """Apply one entry, and return its effects in a form that is the same in every release."""
    results = []
    if step.payload:
        results = machine.apply(index, step.log_ms, machine.codec.decode(step.payload))
    elif step.level:
        machine.set_level(index, step.log_ms, step.level)
    else:
        machine.leader_changed(index, step.log_ms)
    observed = {"results": results, "wakes": machine.take_wakes()}
    if hasattr(machine, "partition"):
        observed["stats"] = {name: _counts(machine.stats(name)) for name in machine.queues()}
        observed["can_spill"] = getattr(machine, "can_spill", False)
    return {name: _plain(value) for name, value in observed.items() if value}


def _counts(stats: dict[str, int]) -> dict[str, int]:
    """Omit the zeros, because later releases have more counters."""
    return {name: count for name, count in stats.items() if count}


def _plain(value: Any) -> Any:
    """Convert a result to lists and dicts. Of an error, keep only the code: its text may change."""
    if isinstance(value, msgspec.Struct):
        fields = msgspec.structs.fields(value)
        named = {field.encode_name: getattr(value, field.name) for field in fields}
        if type(value).__name__ == "Delivered":
            named.setdefault("tries", named["deliveries"])
        defaults = {field.encode_name: field.default for field in fields}
        return {name: _plain(item) for name, item in named.items() if item != defaults.get(name)}
    if isinstance(value, dict):
        if "code" in value and "message" in value:
            return {"code": value["code"]}
        return {name: _plain(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        if value and hasattr(value[0], "expand"):
            value = [one for item in value for one in (item.expand() if item.more else [item])]
        return [_plain(item) for item in value]
    return value


def modules_with(limit: str) -> list[ModuleType]:
    """Return the loaded modules of the state machines that define or import a constant."""
    modules = [module for name, module in sys.modules.items() if _MACHINE_MODULE.match(name)]
    return [module for module in modules if limit in vars(module)]


@contextmanager
def lowered(limits: Mapping[str, int]) -> Iterator[None]:
    with ExitStack() as stack:
        for limit, value in limits.items():
            for module in modules_with(limit):
                stack.enter_context(mock.patch.object(module, limit, value))
        yield

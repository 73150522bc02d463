"""Serializes cache nodes into snapshots, so that the model checker can recognise equal states.

A node is serialized (frozen) after each step, and deserialized (thawed) for the next. It is pickled
whole, so no part of its state can be overlooked. Immutable values (strings, messages) are replaced
by indexes into a table, and closures are rebuilt from their cells. The node's debug trace and
metric counters are cleared, because they do not affect its behaviour.

Two nodes with the same snapshot are in the same state. The reverse is not guaranteed, so the search
may visit a state twice, but it never skips one.
"""

import io
import pickle
import sys
from enum import Enum
from types import CellType, CodeType, FunctionType
from typing import Any, Final

import msgspec

from dss.server.backing_store.ledger import Ledger
from dss.server.core.mesi.lines import NO_LEASE, Counters
from dss.server.core.mesi.node import CacheNode


class Process:
    """A simulated cache node process.

    `core` is its state machine. `ledger` tracks the version numbers of its writes to the backing
    store.
    """

    __slots__ = ("core", "ledger")

    def __init__(self, core: CacheNode) -> None:
        self.core = core
        self.ledger = Ledger()


class Freezer:
    """Stores snapshots of cache node processes under integer ids. Equal snapshots share an id."""

    def __init__(self) -> None:
        self._numbers: dict[bytes, int] = {}
        self._frozen: list[bytes] = []
        self._atom_numbers: dict[Any, int] = {}
        self._atoms: list[Any] = []

    def __len__(self) -> int:
        return len(self._frozen)

    def freeze(self, process: Process) -> int:
        process.core.trace.clear()
        for count in Counters.__struct_fields__:
            setattr(process.core.agent.counters, count, 0)
        buffer = io.BytesIO()
        _Pickler(buffer, self._atom_numbers, self._atoms).dump(process)
        frozen = buffer.getvalue()
        number = self._numbers.setdefault(frozen, len(self._frozen))
        if number == len(self._frozen):
            self._frozen.append(frozen)
        return number

    def thaw(self, number: int) -> Process:
        unpickler = pickle.Unpickler(io.BytesIO(self._frozen[number]))  # noqa: S301 (made above)
        unpickler.persistent_load = self._atoms.__getitem__  # type: ignore[method-assign]
        process = unpickler.load()
        assert type(process) is Process
        return process


class _Immutable(dict[type, bool]):
    """A memo that maps a type to True if all its instances are immutable."""

    def __missing__(self, kind: type) -> bool:
        is_record = issubclass(kind, msgspec.Struct) and kind.__struct_config__.frozen
        self[kind] = is_record or issubclass(kind, Enum)
        return self[kind]


_IMMUTABLE: Final = _Immutable({str: True, bytes: True, CodeType: True})


class _Pickler(pickle.Pickler):
    def __init__(self, buffer: io.BytesIO, numbers: dict[Any, int], atoms: list[Any]) -> None:
        super().__init__(buffer, 5)
        self._numbers = numbers
        self._atoms = atoms

    def persistent_id(self, obj: Any) -> int | None:
        kind = type(obj)
        if not _IMMUTABLE[kind]:
            return None
        number = self._numbers.get((kind, obj))
        if number is None:
            number = self._numbers[(kind, obj)] = len(self._atoms)
            self._atoms.append(obj)
        return number

    def reducer_override(self, obj: Any) -> Any:
        if obj is NO_LEASE:
            return "NO_LEASE"
        if type(obj) is not FunctionType or not obj.__closure__:
            return NotImplemented
        contents = tuple(cell.cell_contents for cell in obj.__closure__)
        made_of = obj.__code__, obj.__module__, len(contents)
        return _function, made_of, contents, None, None, _close_over


def _function(code: CodeType, module: str, cells: int) -> FunctionType:
    """Create a function with empty closure cells.

    `_close_over` fills them later, because their contents may refer back to the function.
    """
    closure = tuple(CellType() for _ in range(cells))
    return FunctionType(code, vars(sys.modules[module]), code.co_name, None, closure)


def _close_over(function: FunctionType, contents: tuple[Any, ...]) -> None:
    for cell, content in zip(function.__closure__ or (), contents, strict=True):
        cell.cell_contents = content

"""The interface of a replicated state machine, and the codec for its commands.

The payload of a log entry is a msgpack array of items `[request_id, op, args]`. Clients send the
same format on a stream, so the leader can log a client's bytes without encoding them again. State
machines ignore `request_id`. `args` is a msgpack map, which is decoded into the struct registered
for `op`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from struct import pack
from typing import Any, Final, Protocol, runtime_checkable

import msgspec

from dss.base.errors import Invalid
from dss.base.levels import BASE_LEVEL, SERVED_LEVEL_MIN

Result = tuple[int, Any]
"""The outcome of a command: an HTTP status and a body that can be encoded as msgpack or JSON.

If the status is 400 or above, the body contains `code` and `message`.
"""

SnapshotData = bytes | memoryview
"""The bytes of a snapshot. They may be memory-mapped, so a machine must not keep a reference."""

PENDING: Final[Result] = (0, None)
"""The result of a command that blocks, such as an acquire that joins a lock's wait queue.

The state machine delivers the final result later, as a `Wake`.
"""


class Wake(msgspec.Struct, frozen=True, gc=False):
    """The final result of a command that blocked (returned PENDING), such as a waiting acquire.

    The command is identified by the `index` of its log entry and its `position` in that entry.
    """

    index: int
    position: int
    status: int
    body: Any


class Machine(Protocol):
    """A deterministic state machine: the same entries in the same order yield the same state.

    The engine calls `apply` once per entry, in log order. Reads are not part of this interface: a
    service calls methods of the concrete machine after a ReadIndex round.
    """

    codec: CommandCodec

    @property
    def level(self) -> int:
        """The feature level, which decides which behaviours of newer releases are enabled.

        It starts at BASE_LEVEL (base/levels.py). Replicas may run different releases, and must
        still compute the same state. A release must therefore enable new behaviour based on this
        number alone.
        """
        ...

    def apply(self, index: int, log_ms: int, commands: Sequence[Any]) -> list[Result]:
        """Apply the commands of one entry and return one result per command, in order.

        This method must not raise for any command that the codec can decode.
        """
        ...

    def take_wakes(self) -> list[Wake]:
        """Return and clear the final results of commands that were blocked and have now ended.

        An example is a waiting acquire that a recent entry has granted.
        """
        ...

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Handle the no-op entry that a new leader appends.

        A machine may extend leases here, so that their holders have time to find the new leader.
        """
        ...

    def set_level(self, index: int, log_ms: int, level: int) -> None:
        """Enable the behaviour of newer releases, up to feature level `level`.

        The log entry at `index` orders the change. The level never decreases. If the new level
        needs a different state layout, convert the state here, as deterministically as in `apply`.
        """
        ...

    def next_due_ms(self) -> int | None:
        """Return when the next timer fires, or None if no timer is scheduled.

        The time is on the leader's clock as recorded in the Raft log (`log_ms`).
        """
        ...

    def due(self, log_ms: int) -> list[Any]:
        """Return up to 1,000 commands that the leader should propose for timers that have fired.

        The commands must not need a higher feature level than the machine has, because nodes of
        older releases might be unable to decode them. A late or duplicate proposal must have no
        effect, so each command must carry a condition. For example, a command that expires a
        session applies only if the session has not been renewed since the proposal.
        """
        ...

    def checkpoint(self, logged_ms: int) -> Any | None:
        """Return a command without any effect if a timer is still running at `logged_ms`.

        `logged_ms` is the time of the last log entry, from which a new leader would continue. The
        leader proposes the command to record the current time. Every release must be able to
        decode the command.
        """
        ...

    def snapshot(self) -> bytes:
        """Serialize the whole state, including the feature level, for `restore`.

        The machine's level must be at least SERVED_LEVEL_MIN. The formats of lower levels can only
        be read.
        """
        ...

    def restore(self, data: SnapshotData) -> None: ...

    def check_invariants(self) -> None:
        """Raise AssertionError, with diagnostic details, if the state violates an invariant."""
        ...


@runtime_checkable
class WallClockMachine(Protocol):
    """A state machine with timers that end at a Unix time."""

    def clock_update(self, log_ms: int, wall_ms: int | None, own_ms: int = 0) -> Any | None:
        """Return a command that records that the Unix time is `wall_ms` at log time `log_ms`.

        `wall_ms` is None if the leader does not know the time. `own_ms` is the leader's own clock
        ahead of the first proposal of its term, and otherwise 0. Return None if the machine is
        up to date and `own_ms` is 0.
        """
        ...


@runtime_checkable
class PiecewiseMachine(Protocol):
    """A state machine that can serialize a large state in pieces, off the event loop."""

    def snapshot_pieces(self) -> Iterator[bytes]:
        """Yield the bytes of `Machine.snapshot` in pieces, each a bounded amount of work.

        The iterator may be consumed in another thread. The caller must not apply entries until the
        iterator is exhausted, and must discard the pieces if `restore` was called in the meantime.
        """
        ...

    def snapshot_rows(self) -> int:
        """Return the approximate number of records that a snapshot would have to encode."""
        ...


@runtime_checkable
class PreparedMachine(Protocol):
    """A state machine that can decode a large snapshot off the event loop."""

    def prepare(self, data: SnapshotData) -> Callable[[], None]:
        """Decode a snapshot, and return a function that quickly swaps in the decoded state.

        Together the two steps equal `Machine.restore`. This method only reads `data`, so it may run
        in another thread while entries are being applied.
        """
        ...


def effort_of(machine: Machine) -> int:
    """Return the state machine's `effort`, its count of items processed, or 0 if it has none.

    One small command can touch many items, such as queue messages. The Raft engine uses this count
    to decide when to yield to the event loop. The count is not replicated state.
    """
    return getattr(machine, "effort", 0)


def due_bound_of(machine: Machine) -> int | None:
    """Return the state machine's `due_bound_ms()` if it has that method, or else `next_due_ms()`.

    The bound may belong to a cancelled timer, until a call of `due` corrects it. The leader reads
    it after every commit, and almost every ack cancels a queue's earliest timer.
    """
    return getattr(machine, "due_bound_ms", machine.next_due_ms)()


def check_snapshot_level(level: int) -> None:
    """Assert that a machine at this feature level may write a snapshot. See `Machine.snapshot`."""
    assert level >= SERVED_LEVEL_MIN, f"no snapshot is written at feature level {level}"


def swap_state(machine: Any, fresh: Any, fields: Sequence[str]) -> None:
    """Swap the given fields of `machine` and `fresh`.

    `fresh` ends up holding the old state, so the caller can free that state in a thread.
    """
    for field in fields:
        old = getattr(machine, field)
        setattr(machine, field, getattr(fresh, field))
        setattr(fresh, field, old)


DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The exceptions that msgspec raises for malformed input or input of the wrong type."""


class CommandCodec:
    """Encodes, decodes and validates the commands of one state machine.

    A Raft group raises its *feature level* once all its members support a newer release. A newer
    command declares the level that it needs, and is refused until its group has reached that level:

        since_level: ClassVar[int] = 8                         the whole command
        field_levels: ClassVar[dict[str, int]] = {"name": 8}   a field, when it is not its default

    A struct nested directly in a command can declare `field_levels` too. An entry may also name a
    boolean property, which needs the level while it is true.

    Add a field only to a command that has `forbid_unknown_fields=True`. Otherwise a node of an
    older release would silently ignore the field, so define a new command instead.

    Args:
        ops: maps each op name to the struct type of its args. The structs use `omit_defaults=True`,
            and declare their bounds as `Annotated[..., msgspec.Meta(...)]` so that decoding
            validates them.

    Attributes:
        newest_level: the highest feature level that any of the commands can need.
    """

    def __init__(self, ops: Mapping[str, type[msgspec.Struct]]) -> None:
        self._decoders = {op: msgspec.msgpack.Decoder(kind) for op, kind in ops.items()}
        self._names = {kind: op for op, kind in ops.items()}
        self._items = msgspec.msgpack.Decoder(list[tuple[int, str, msgspec.Raw]])
        self._encoder = msgspec.msgpack.Encoder()
        self._since = {kind: _levels_of(kind) for kind in ops.values()}
        self.newest_level = BASE_LEVEL
        for since, fields in self._since.values():
            self.newest_level = max(
                self.newest_level, since, *(level for _, level in fields.values())
            )

    def level_of(self, command: msgspec.Struct) -> int:
        """Return the lowest feature level that a Raft group needs before it accepts `command`.

        A group raises its feature level once all its members support a newer release.
        """
        since, fields = self._since[type(command)]
        for (parent, field), (default, level) in fields.items():
            held = getattr(command, parent) if parent else command
            if level > since and getattr(held, field) != default:
                since = level
        return since

    @property
    def ops(self) -> frozenset[str]:
        return frozenset(self._decoders)

    def split(self, payload: bytes | memoryview) -> list[tuple[int, str, msgspec.Raw]]:
        """Split a batch into (request_id, op, raw args) triples without decoding the args.

        Raises:
            Invalid: the payload is not a msgpack array of such triples.
        """
        try:
            return self._items.decode(payload)
        except DECODE_ERRORS as error:
            raise Invalid(f"a message must be [[request_id, op, args], …]: {error}") from error

    def decode_args(self, op: str, args: bytes | msgspec.Raw) -> Any:
        """Decode and validate the arguments of one command, and return the command's struct.

        Raises:
            Invalid: the op is unknown, or a field is missing, of the wrong type or out of bounds.
                The message names the field.
        """
        decoder = self._decoders.get(op)
        if decoder is None:
            raise Invalid(f"unknown op {op!r}; known: {', '.join(sorted(self._decoders))}")
        try:
            return decoder.decode(args)
        except DECODE_ERRORS as error:
            raise Invalid(f"{op}: {error}") from error

    def decode(self, payload: bytes) -> list[Any]:
        """Decode all commands in the payload of a log entry."""
        decoders = self._decoders
        commands = []
        for _, op, args in self._items.decode(payload):
            commands.append(decoders[op].decode(args))
        return commands

    def encode_item(self, request_id: int, command: msgspec.Struct) -> bytes:
        """Encode one `[request_id, op, args]` item, ready for `join_items`."""
        return self._encoder.encode((request_id, self._names[type(command)], command))


_Levels = dict[tuple[str, str], tuple[Any, int]]
"""Maps (parent, field name) to (default value, feature level that a non-default value needs).

`parent` names the command's field that holds a nested struct, and is "" for the command itself.
"""


@cache
def _levels_of(kind: type[msgspec.Struct]) -> tuple[int, _Levels]:
    """Return the minimum feature levels that a command type and each of its fields require.

    A Raft group raises its feature level once all its members support a newer release. The result
    is cached because evaluating annotations is slow, and a node builds a codec for each queue
    partition that it opens or restores.
    """
    found = _field_levels(kind, "")
    for each in msgspec.structs.fields(kind):
        if isinstance(each.type, type) and issubclass(each.type, msgspec.Struct):
            found |= _field_levels(each.type, each.name)
    return getattr(kind, "since_level", BASE_LEVEL), found


def _field_levels(kind: type[msgspec.Struct], parent: str) -> _Levels:
    defaults = {each.name: each.default for each in msgspec.structs.fields(kind)}
    levels = getattr(kind, "field_levels", {})
    return {(parent, field): (defaults.get(field, False), level) for field, level in levels.items()}


def join_items(count: int, items: Sequence[bytes]) -> bytes:
    """Build a log entry's payload: a msgpack array of commands that are already encoded.

    Args:
        count: the total number of commands. One element of `items` may contain several.
    """
    return b"\xdd" + count.to_bytes(4, "big") + b"".join(items)


def array_header(length: int) -> bytes:
    """Return the shortest msgpack header for an array of `length` elements."""
    if length < 16:
        return pack("B", 0x90 | length)
    return pack(">BH", 0xDC, length) if length < 2**16 else pack(">BI", 0xDD, length)


def strip_array_header(payload: bytes) -> tuple[int, bytes]:
    """Split a msgpack array into its element count and the bytes of its elements.

    Raises:
        Invalid: the payload does not start with an array header.
    """
    first = payload[0] if payload else 0
    if 0x90 <= first <= 0x9F:
        return first & 0x0F, payload[1:]
    if first == 0xDC and len(payload) >= 3:
        return int.from_bytes(payload[1:3], "big"), payload[3:]
    if first == 0xDD and len(payload) >= 5:
        return int.from_bytes(payload[1:5], "big"), payload[5:]
    raise Invalid("a message must be a msgpack array of [request_id, op, args]")

"""The leader of the lock group refuses commands whose sessions, locks or waits would not fit.

As on queue nodes, the check runs before a command is proposed, because memory limits are not
replicated. Commands that free memory or keep a lock alive are never refused.
"""

import asyncio
import logging
import math
from contextlib import suppress
from time import monotonic
from typing import Any, Final

import msgspec

from dss.base.errors import DssError
from dss.base.ids import LOCK_GROUP
from dss.base.limits import KIB
from dss.server.core.locks.commands import KEYED_CODEC, Acquire, AcquireMany, Keyed, SessionCreate
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import Result
from dss.server.engine.ports import Consensus
from dss.server.observe.resources import Resources, Usage
from dss.server.services.locks.reads import lock_machine

log = logging.getLogger("dss.locks")

ITEM_BYTES: Final = 2 * KIB
"""The memory that is reserved for each session or lock of a command, until it has been applied."""
CREDIT_BYTES: Final = 512 * KIB
"""How much is reserved before the usage is measured again."""
SWEEP_EVERY_S: Final = 1.0
LOG_EVERY_S: Final = 60.0
_GROWING: Final = frozenset((Acquire, AcquireMany, SessionCreate, Keyed))
_SWEEP: Final = Keyed("sweep", b"", "", msgspec.Raw(b"\xc0"))
"""Executes nothing, but like every keyed command, it removes the expired idempotency keys."""


class LockMemory:
    """Compares the estimated memory of the lock state with this node's capacity.

    Args:
        share: the locks' part of the memory in `dss serve`, or 0 in a process of their own.
    """

    def __init__(self, consensus: Consensus, resources: Resources, share: int = 0) -> None:
        self._consensus, self._resources, self._share = consensus, resources, share
        self._credit = self._reserved = 0
        self._logged = self._logged_index = 0
        """The part of `_reserved` whose commands are in the log, and their highest index."""
        self._swept_s = self._warned_s = -math.inf
        consensus.on_applied(LOCK_GROUP, self._on_applied)

    def usage(self) -> Usage:
        machine, resources = lock_machine(self._consensus), self._resources
        used = machine.memory_bytes if machine is not None else 0
        if self._share:
            return Usage(used, self._share)
        # A follower that installs a snapshot holds the old and the new state.
        resources.snapshot_bytes = used
        capacity = resources.state_budget // 2
        # The resident size may stay high after releases, so it never blocks a small state.
        return Usage(used, max(capacity // 8, min(capacity, used + resources.headroom)))

    def check(self, group: int, command: Any) -> Result | None:
        """Return an error if `command` does not fit. Implements engine.ports.Admission."""
        kind = type(command)
        if kind not in _GROWING:
            return None
        size = ITEM_BYTES if kind is Acquire else ITEM_BYTES * _items(_unwrapped(command))
        if size and size > self._credit:
            usage = self.usage()
            self._credit = min(CREDIT_BYTES, usage.free - self._reserved)
            if size > self._credit and _grows(self._consensus.machine(group), command):
                return self._refusal(usage)
        self._credit -= size
        self._reserved += size
        return None

    def _on_applied(self) -> None:
        if not self._reserved:
            return
        applied = self._consensus.machine(LOCK_GROUP).applied_index
        last_index = self._consensus.log_end(LOCK_GROUP)[0]
        if applied >= last_index:
            self._reserved = self._logged = 0
        elif applied >= self._logged_index:
            self._reserved -= self._logged
            self._logged, self._logged_index = self._reserved, last_index

    def _refusal(self, usage: Usage) -> Result:
        error = self._resources.full(
            "locks",
            f"Sessions, locks, waiters and idempotency keys take {usage}. Release some",
        )
        now_s = monotonic()
        if now_s - self._swept_s >= SWEEP_EVERY_S:
            self._swept_s = now_s
            asyncio.get_running_loop().call_soon(self._consensus.call, LOCK_GROUP, _SWEEP)
        if now_s - self._warned_s >= LOG_EVERY_S:
            self._warned_s = now_s
            log.warning("%s", error.message)
        return error.status, error.body()


def _unwrapped(command: Any) -> Any:
    if type(command) is Keyed:
        with suppress(DssError):
            return KEYED_CODEC.decode_args(command.op, command.args)
    return command


def _items(command: Any) -> int:
    if type(command) is AcquireMany:
        return len(command.locks)
    return isinstance(command, Acquire | SessionCreate)


def _grows(machine: LockMachine, command: Any) -> bool:
    """Return False if the command is a retry, or only continues a hold or a wait."""
    if type(command) is Keyed and command.key in machine.keys:
        return False
    command = _unwrapped(command)
    session = machine.find_session(command.session)
    if type(command) is SessionCreate:
        return session is None
    if session is None:
        return False
    names = command.locks if type(command) is AcquireMany else [command.name]
    results, owner = session.results or {}, command.owner or session.id
    if command.seq in results:
        return False
    waits = session.waits.get(owner, ())
    locks = [machine.find_lock(name) for name in names if name not in waits]
    if type(command) is Acquire and not command.owner and command.mode != "exclusive":
        return bool(locks)  # It would get a hold of its own.
    return any(lock is None or (session.id, owner) not in lock.holders for lock in locks)

"""Records the clients' operations on each lock, as input for linearize.py.

If a response was lost, the request's outcome is taken from the Raft log, because each unknown
outcome would double the linearizability checker's search space. If the server deduplicates a
command's retries, all attempts count as one operation. That operation lasts from the first attempt
to the first response that the client received.
"""

from typing import Any, Final

import msgspec

from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Downgrade,
    GetLock,
    Release,
    Upgrade,
    VerifyToken,
)
from simulation.linearize import Operation
from simulation.locks import spec
from simulation.locks.acquires import Effect
from simulation.locks.deduplication import DedupId

INSTANT_MS: Final = 1e-4
"""The duration assigned to an operation that is known only from the Raft log.

It is shorter than any round trip.
"""
SESSION_END_SPACING_MS: Final = 1e-9
"""The time inserted between sessions that end at the same instant, to keep them in log order.

With equal timestamps, the linearizability search would try every permutation.
"""
REFUSALS = (spec.BUSY, spec.NOT_HOLDER, spec.EXPIRED)


class _Deduplicated(msgspec.Struct):
    """A deduplicated command across all of its retries. `response` is None until one arrives."""

    effects: list[Effect]
    called: float
    returned: float = 0.0
    response: tuple[int, Any] | None = None


class History:
    """The operations on each lock, with the times at which they were invoked and returned."""

    def __init__(self, *, may_queue: bool) -> None:
        self.locks: dict[str, list[Operation]] = {}
        self._may_queue = may_queue
        self._used: dict[str, dict[str, None]] = {}  # session -> locks
        self._ends: dict[str, float] = {}
        self._last_end = 0.0
        self._done: dict[Effect, list[tuple[float, int]]] = {}  # (time first applied, token)
        self._responded: dict[
            Effect, list[tuple[float, float, int]]
        ] = {}  # (called, returned, token)
        self._lost_responses: dict[Effect, None] = {}  # requests whose response was lost
        self._deduplicated: dict[DedupId, _Deduplicated] = {}

    # --- events from the log ---

    def done(self, now: float, effect: Effect, token: int) -> None:
        self._done.setdefault(effect, []).append((now, token))

    def ended(self, now: float, session: str) -> None:
        self._last_end = max(now, self._last_end + SESSION_END_SPACING_MS)
        self._ends[session] = self._last_end

    def lost(self, now: float, lock: str, op: spec.LossOp) -> None:
        self._add(lock, now, now + INSTANT_MS, op)

    # --- events from clients ---

    def on_request(self, command: Any) -> None:
        """Record which locks a command names. Call this before sending the command.

        When the command's session ends, that end is added to the history of each of these locks.
        """
        for effect in effects_of(command, None):
            self._used.setdefault(effect.session, {})[effect.lock] = None

    def on_response(
        self, command: Any, name: DedupId | None, called: float, returned: float, response: Any
    ) -> None:
        """Record the response to a command. Status 504 means that no response arrived."""
        status, body = response
        if isinstance(command, GetLock | VerifyToken):
            if status == 200:
                self._add(command.name, called, returned, _seen(command, body))
            return
        effects = effects_of(command, name)
        code = "" if status < 300 or status == 504 else body["code"]
        if name is not None and effects:
            known = self._deduplicated.setdefault(name, _Deduplicated(effects, called))
            if (status == 200 or code in (spec.BUSY, spec.NOT_HOLDER)) and known.response is None:
                known.returned, known.response = returned, response
            elif code == spec.EXPIRED:
                self._refused(effects, called, returned, code)
            return
        if status == 200:
            for effect in effects:
                token = _token(effect, body)
                self._responded.setdefault(effect, []).append((called, returned, token))
                self._add(effect.lock, called, returned, self._operation(effect, token))
        elif status == 504:
            for effect in effects:
                self._lost_responses[effect] = None
        elif code in REFUSALS:
            self._refused(effects, called, returned, code)

    def complete(self) -> None:
        """Add the operations for which no client got a response, using the Raft log.

        These are the ends of sessions, and the requests whose responses were lost. Each one is
        dated at the moment when a node first applied it. That time is valid for the linearizability
        check: commands are applied in log order, and always between their request and their
        response.
        """
        for session, now in self._ends.items():
            for lock in self._used.get(session, {}):
                self._add(lock, now, now, spec.EndOp(session))
        for record in self._deduplicated.values():
            self._complete(record)
        for effect in self._lost_responses:
            remaining = list(self._done.get(effect, []))
            for called, returned, token in self._responded.get(effect, []):
                # Identical requests run one at a time, so this finds the one that returned.
                alike = [each for each in remaining if called <= each[0] <= returned]
                remaining.remove(next((each for each in alike if each[1] == token), alike[0]))
            for when, token in remaining:
                op = self._operation(effect, token)
                self._add(effect.lock, when, when + INSTANT_MS, op)

    def _complete(self, record: _Deduplicated) -> None:
        if record.response is not None:
            status, body = record.response
            if status != 200:
                self._refused(record.effects, record.called, record.returned, body["code"])
                return
            for effect in record.effects:
                op = self._operation(effect, _token(effect, body))
                self._add(effect.lock, record.called, record.returned, op)
            return
        for effect in record.effects:
            for when, token in self._done.get(effect, []):
                op = self._operation(effect, token)
                self._add(effect.lock, when, when + INSTANT_MS, op)

    # --- operations ---

    def _add(self, lock: str, called: float, returned: float, op: spec.LockOp) -> None:
        self.locks.setdefault(lock, []).append(Operation(called, returned, op))

    def _operation(self, effect: Effect, token: int) -> spec.LockOp:
        """Convert a successful command on one lock to an operation for the linearizability check.

        `token` is the fencing token, or 0 if it is unknown.
        """
        _, _, session, owner, mode, permits, limit, request_token, _ = effect
        if effect.kind == "acquire":
            return spec.AcquireOp(session, owner, mode, spec.GRANTED, token, permits, limit)
        if effect.kind == "upgrade":
            return spec.UpgradeOp(session, owner, request_token, spec.DONE, token)
        if effect.kind == "downgrade":
            return spec.DowngradeOp(session, owner, request_token, spec.DONE)
        return spec.ReleaseOp(session, owner, request_token, spec.DONE)

    def _refused(self, effects: list[Effect], called: float, returned: float, code: str) -> None:
        if code == spec.BUSY and len(effects) > 1:
            return  # the response does not prove that each lock was busy
        for effect in effects:
            op = self._refusal(effect, code)
            self._add(effect.lock, called, returned, op)

    def _refusal(self, effect: Effect, code: str) -> spec.LockOp:
        _, _, session, owner, mode, permits, limit, request_token, _ = effect
        if effect.kind == "acquire":
            return spec.AcquireOp(session, owner, mode, code, 0, permits, limit, self._may_queue)
        if effect.kind == "upgrade":
            return spec.UpgradeOp(session, owner, request_token, code)
        if effect.kind == "downgrade":
            return spec.DowngradeOp(session, owner, request_token, code)
        return spec.ReleaseOp(session, owner, request_token, code)


def effects_of(command: Any, name: DedupId | None) -> list[Effect]:
    """Describe what `command` does to each of its locks if it succeeds, as one `Effect` each."""
    if not isinstance(command, Acquire | AcquireMany | Release | Upgrade | Downgrade):
        return []
    holder = (command.session, command.owner or command.session)
    dedup_ids = (name,) if name is not None else ()
    if isinstance(command, AcquireMany):
        return [
            Effect("acquire", n, *holder, "exclusive", dedup_ids=dedup_ids) for n in command.locks
        ]
    if isinstance(command, Acquire):
        mode, permits, limit = command.mode, command.permits, command.limit
        return [Effect("acquire", command.name, *holder, mode, permits, limit, 0, dedup_ids)]
    kind = type(command).__name__.lower()
    return [Effect(kind, command.name, *holder, token=command.token, dedup_ids=dedup_ids)]


def _token(effect: Effect, body: Any) -> int:
    """Return the fencing token that the response `body` gives for `effect.lock`, or 0."""
    for each in body.get("locks", ()):
        if each["name"] == effect.lock:
            return int(each["token"])
    return int(body.get("token", 0))


def _seen(command: GetLock | VerifyToken, body: Any) -> spec.LockOp:
    if isinstance(command, VerifyToken):
        return spec.VerifyOp(command.token, body["valid"])
    return spec.read_op(body)

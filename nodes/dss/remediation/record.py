"""The history and counters of actions against stuck Raft elections (`status.remediation`).

The history works like a write-ahead log, so that a restarted operator never repeats an action. The
caller adds the action with `Record.begin`, stores the record, and executes the action. It then adds
the outcome with `Record.finish`, and stores the record again.
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from dss.remediation.decide import DRY_RUN, HOUR_S, cooldown_until, is_open
from dss.remediation.model import HISTORY_MAX, Action, Attempt, Policy

STARTED: Final = "started"
DONE: Final = "done"


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The remediation history and action counters. Counters never decrease, and omit dry runs."""

    backoffs: int = 0
    restarts: int = 0
    alerts: int = 0
    recoveries: int = 0
    history: tuple[Attempt, ...] = ()

    @property
    def attempts(self) -> int:
        """How many times in total a member was restarted or told to stop campaigning (backoff)."""
        return self.backoffs + self.restarts

    def begin(self, action: Action, now: float) -> Record:
        """Return a copy of this remediation history that includes `action`.

        The caller must store that copy before it executes the action.
        """
        if action.kind == "none":
            return self
        now = round(now, 3)  # the stored precision, so that a reloaded row compares equal
        if action.kind == "recovered":
            history = tuple(
                msgspec.structs.replace(row, recovered_at=now)
                if row.group_id == action.group_id and is_open(row)
                else row
                for row in self.history
            )
            return msgspec.structs.replace(self, history=history, recoveries=self.recoveries + 1)
        row = Attempt(
            at=now,
            group_id=action.group_id,
            action=action.kind,
            member=action.member,
            term=action.term,
            outcome=DRY_RUN if action.dry_run else DONE if action.kind == "alert" else STARTED,
        )
        counted = msgspec.structs.replace(self, history=_trimmed([*self.history, row], now))
        if action.dry_run:
            return counted
        name = f"{action.kind}s"
        return msgspec.structs.replace(counted, **{name: getattr(self, name) + 1})

    def finish(self, outcome: str) -> Record:
        """Return a copy with the last remediation action's `outcome`: `done`, or why it failed."""
        if not self.history or self.history[-1].outcome != STARTED:
            return self
        last = msgspec.structs.replace(self.history[-1], outcome=outcome)
        return msgspec.structs.replace(self, history=(*self.history[:-1], last))

    def merged(self, other: Record) -> Record:
        """Return a record with the remediation actions of both, and the higher of each counter.

        Merging keeps two operator processes from overwriting each other's actions. If both records
        have the same action, its final outcome takes precedence over the outcome `started`.
        """

        def key_of(row: Attempt) -> tuple[float, int, str]:
            return (round(row.at, 3), row.group_id, row.action)

        rows = {key_of(row): row for row in other.history}
        for row in self.history:
            key = key_of(row)
            other_row = rows.get(key, row)
            rows[key] = msgspec.structs.replace(
                row,
                outcome=other_row.outcome if row.outcome == STARTED else row.outcome,
                recovered_at=max(row.recovered_at, other_row.recovered_at),
            )
        history = sorted(rows.values(), key=lambda row: row.at)
        return Record(
            backoffs=max(self.backoffs, other.backoffs),
            restarts=max(self.restarts, other.restarts),
            alerts=max(self.alerts, other.alerts),
            recoveries=max(self.recoveries, other.recoveries),
            history=_trimmed(history, history[-1].at) if history else (),
        )

    def to_status(self, policy: Policy) -> dict[str, Any]:
        """Return the JSON form for `status.remediation`, with RFC 3339 times."""
        status: dict[str, Any] = {
            "attempts": self.attempts,
            "backoffs": self.backoffs,
            "restarts": self.restarts,
            "alerts": self.alerts,
            "recoveries": self.recoveries,
            "history": [_to_row(row) for row in self.history],
        }
        if self.history:
            status["lastActionAt"] = _to_time(self.history[-1].at)
        until = cooldown_until(self.history, policy)
        if until > 0:
            status["cooldownUntil"] = _to_time(until)
        return status

    @classmethod
    def from_status(cls, status: Mapping[str, Any] | None) -> Record:
        """Parse the remediation history and counters from a DSSCluster's `status.remediation`.

        A missing status gives an empty record.

        Raises:
            ValueError: the status is malformed. The caller must then take no remediation action.
        """
        status = status or {}
        try:
            return cls(
                backoffs=int(status.get("backoffs", 0)),
                restarts=int(status.get("restarts", 0)),
                alerts=int(status.get("alerts", 0)),
                recoveries=int(status.get("recoveries", 0)),
                history=tuple(_from_row(row) for row in status.get("history", ())),
            )
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise ValueError(f"status.remediation cannot be parsed: {error!r}") from error


def _trimmed(rows: Sequence[Attempt], now: float) -> tuple[Attempt, ...]:
    """Trim the remediation history to `HISTORY_MAX` rows, always keeping the newest row.

    The rows that `decide` still needs are dropped last. They are the last hour's actions (at most
    `ACTIONS_PER_HOUR_MAX`), and the actions for Raft groups that are still leaderless. Of a group's
    alerts, `decide` needs only the newest.
    """
    kept = list(rows)
    while len(kept) > HISTORY_MAX:
        kept.pop(min(range(len(kept) - 1), key=lambda i: _retention_rank(i, kept, now)))
    return tuple(kept)


def _retention_rank(index: int, rows: Sequence[Attempt], now: float) -> tuple[int, int]:
    """Return the sort key that decides which history row is dropped when the history is full.

    The row with the lowest key is dropped first. Among equally important rows, that is the oldest.
    """
    row = rows[index]
    if row.action == "alert":
        newer = any(
            later.action == "alert" and later.group_id == row.group_id
            for later in rows[index + 1 :]
        )
        rank = 0 if newer or not is_open(row) else 4
    elif not is_open(row) and now - row.at >= HOUR_S:
        rank = 1
    elif row.outcome == DRY_RUN:
        rank = 2
    else:
        rank = 3
    return (rank, index)


def _to_row(row: Attempt) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "at": _to_time(row.at),
        "groupId": row.group_id,
        "action": row.action,
        "member": row.member,
        "term": row.term,
        "outcome": row.outcome,
    }
    if not is_open(row):
        fields["recoveredAt"] = _to_time(row.recovered_at)
    return fields


def _from_row(row: Mapping[str, Any]) -> Attempt:
    plain = {
        "at": _from_time(row["at"]),
        "group_id": row["groupId"],
        "action": row["action"],
        "member": row.get("member", ""),
        "term": row.get("term", 0),
        "outcome": row["outcome"],
        "recovered_at": _from_time(row["recoveredAt"]) if row.get("recoveredAt") else 0.0,
    }
    return msgspec.convert(plain, Attempt)


def _to_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _from_time(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()

"""Decides whether the data in a backing store belongs to this installation. No I/O.

The store holds a *mark*, which is normally its installation's id. A cache node reads the mark on
each new connection, before it acquires hash slots, and periodically. It sends nothing else to a
store with a foreign mark, so a copy of a cluster's configuration cannot harm that cluster's data.
"""

import time
from collections.abc import Collection
from typing import Final, NamedTuple

from dss.server.core.metadata.commands import InstallationId

EMPTY: Final = "empty"
"""Stands for the mark of a store that no cache node has used."""
UNMARKED: Final = "unmarked"
"""Stands for the mark of a store that has been used without one, as below feature level 6."""
UNCLAIMED: Final = "unclaimed"
"""The mark of a cache node that does not know its installation yet. Any id may replace it."""
OLDER: Final = "older"
"""Not a mark: the argument of `dss store adopt` that accepts an older copy of a SQLite file."""
CHECK_INTERVAL_S: Final = 2.0


class Marking(NamedTuple):
    """A store's mark, and the token of the challenge to its owner (challenge.py), if any."""

    mark: str
    token: str = ""

    def fields(self) -> tuple[str, str]:
        """Return the texts that a store holds as the mark and as the challenge."""
        if self.token:
            return UNCLAIMED, f"{self.mark} {self.token}"
        return stored_form(self.mark), ""


class Tenancy:
    """What a cache node knows about its installation.

    Attributes:
        own: what the lock nodes have reported, or None before their first response.
        hints: marks that are probably this installation's. They let a node start without the lock
            nodes, but are never written.
        adopted: the foreign mark that an administrator wants replaced. It outlasts the adoption,
            because a pair's other server has that mark until it has copied the primary.
        owner: the installation id in the mark that this node has last used or refused, or "".
        accepts_older: True while an administrator wants to continue with an older SQLite file.
        is_in_use: True while this node uses the store.
        losses: how often this node has had to give up the store that it was using.
        check_at: the monotonic time from which the mark must be read again.
    """

    def __init__(self) -> None:
        self.own: InstallationId | None = None
        self.hints: Collection[str] = (UNMARKED,)
        self.adopted = ""
        self.owner = ""
        self.accepts_older = False
        self.is_in_use = False
        self.losses = 0
        self.check_at = 0.0
        self.first_mark = ""
        """The mark that this process found in the store."""
        self._accepted = ""
        self._is_own_new = False
        """True if `own` has changed since `wanted` chose a mark."""

    def set_own(self, own: InstallationId) -> None:
        """Take a report of the lock nodes, unless it merely predates the id that is known."""
        known = self.own.id if self.own else ""
        if own != self.own and (own.id or not known):
            if known or (own.id and _is_id(self._accepted) and self._accepted != own.id):
                self.give_up()
            if self.own is None:
                self.adopted = ""  # That was only a permission to run without the lock nodes.
            self.own, self._is_own_new, self.check_at = own, True, 0.0

    def allows(self, mark: str) -> bool:
        """Return True if this node may use a server or file that has this mark."""
        return mark == self.adopted or self._is_own(mark)

    def note_owner(self, mark: str) -> None:
        self.owner = mark if _is_id(mark) else ""

    def answers(self, marking: Marking) -> bool:
        """Return True if this node must remove a challenge, to show that the owner is running."""
        # Without the lock nodes, each cache node needs its own permission, and must not deny the
        # next one's.
        is_only_permitted = self.own is None and marking.mark == self.adopted
        return bool(marking.token) and self._may_serve(marking.mark) and not is_only_permitted

    def _is_own(self, mark: str) -> bool:
        own = self.own
        if mark in (EMPTY, UNCLAIMED):
            return True
        if mark == UNMARKED:  # A flush or an eviction also removes the mark of a store in use.
            return self.is_in_use or (mark in self.hints if own is None else not own.is_restored)
        if own is not None and own.id:
            return mark == own.id
        if self.is_in_use and not _is_id(self._accepted):
            return True  # Another cache node has learned the new id first.
        return (mark in self.hints or mark == self._accepted) and not (own and own.is_restored)

    def wanted(self, mark: str) -> str:
        """Return the mark that the store should have instead of `mark`, which may be the same."""
        self.first_mark, self._is_own_new = self.first_mark or mark, False
        if not self._may_serve(mark):
            return mark
        if self.own is not None and self.own.id:
            return self.own.id
        if _is_id(mark) and (mark != self.adopted or self.own is None):
            return mark
        if self.own is not None and not self.own.is_restored:
            return mark if mark == EMPTY else UNMARKED
        return self._accepted if _is_id(self._accepted) else UNCLAIMED

    def check(self, mark: str) -> str:
        """Record the mark of the store that serves requests. Return why it is refused, or ""."""
        self.note_owner(mark)
        if not self._may_serve(mark):
            self.give_up()
            return self.describe(mark)
        if not self.is_in_use or (self.own is not None and self.own.id):
            self._accepted = mark
        self.is_in_use, self.check_at = True, time.monotonic() + CHECK_INTERVAL_S
        if self._is_own_new:  # Otherwise a crash could leave a store with data but without its id.
            self.check_at = 0.0
        return ""

    def describe(self, mark: str) -> str:
        """Return why a mark is refused, and the next step."""
        owner = f"installation {mark}" if _is_id(mark) else "an installation without an id"
        if self.own is None:
            return (
                f"its data belongs to {owner}, and the lock nodes have not confirmed that this is "
                f"the same one. Start them. To run without them: dss store adopt {mark}"
            )
        step = (
            "Start that server with its own disk, or an empty one"
            if self.is_in_use
            else "Correct MEMORY_URL, or use an empty store. If that installation has stopped for "
            f"good, take over its data with: dss store adopt {mark}"
        )
        this = f"installation {self.own.id}" if self.own.id else "another one"
        return f"its data belongs to {owner}, but this is {this}. {step}"

    def _may_serve(self, mark: str) -> bool:
        """Return False also if the former installation has taken an adopted store back."""
        return self._is_own(mark) or (mark == self.adopted and not self.is_in_use)

    def give_up(self) -> None:
        """Stop using the store, until the next check allows it."""
        if self.is_in_use:
            self.losses, self.adopted = self.losses + 1, ""
        self.is_in_use, self._accepted, self.check_at = False, "", 0.0


def stored_form(mark: str) -> str:
    """Return the text that a store holds for `mark`, or "" if it holds none."""
    return "" if mark in (EMPTY, UNMARKED) else mark


def parse_mark(stored: str, *, is_used: bool) -> str:
    """Return the mark for a store's text, in a form that is safe to put into a command."""
    if stored:
        return stored if stored.isalnum() and len(stored) <= 64 else "unknown"
    return UNMARKED if is_used else EMPTY


def parse_marking(stored: str, challenge: str, *, is_used: bool) -> Marking:
    """Return the marking for a store's two texts. Release 0.3.0 answers by replacing the first."""
    if stored == UNCLAIMED and challenge:
        stored, _, token = challenge.partition(" ")
        return Marking(parse_mark(stored, is_used=is_used), token)
    return Marking(parse_mark(stored, is_used=is_used))


def _is_id(mark: str) -> bool:
    return mark not in ("", EMPTY, UNMARKED, UNCLAIMED)

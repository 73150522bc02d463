"""Records what happened to each message of an ordered queue, and checks the queue's guarantees.

The ledger is built from the responses that the producer and the workers saw, so it misses any
delivery whose response was lost. Each message carries its delivery count, which lets the checks
allow for exactly those missing deliveries.
"""

from __future__ import annotations

import json
import math
import threading
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from fault_worker import SETTLED, SPOILED_TRIES

from dss.client import DeadLetter


class Sent(NamedTuple):
    """A message whose send was acknowledged."""

    key: str
    number: int
    """The message's position among the messages of its key, in send order."""
    spoiled: bool
    asked_s: float


@dataclass
class Delivery:
    """One delivery of a message to one process."""

    who: str
    id: str
    token: int
    nth: int
    """The message's delivery count at this delivery."""
    tries: int
    at: dict[str, float] = field(default_factory=dict)
    """The time of each event, by name: receive, begin, done, ack, nack and so on."""
    sure: bool = False
    """True if the node confirmed the ack, nack, reject or release before the lease expired."""


class Ledger:
    """The record of all sends and deliveries.

    The producer fills `sent`, and `read` loads new events from the workers' journals.
    """

    def __init__(self) -> None:
        self.sent: dict[str, Sent] = {}
        self.deliveries: dict[str, Delivery] = {}
        """The deliveries, by receipt."""
        self.done: set[str] = set()
        self._read: dict[Path, int] = {}
        """The number of bytes read so far from each journal."""
        self._lock = threading.Lock()

    def read(self, diaries: Iterable[Path]) -> None:
        with self._lock:
            for diary in diaries:
                if diary.exists():
                    self._read_on(diary)

    def _read_on(self, diary: Path) -> None:
        with open(diary, "rb") as file:
            file.seek(self._read.get(diary, 0))
            new = file.read()
        whole = new.rfind(b"\n") + 1
        self._read[diary] = self._read.get(diary, 0) + whole
        for line in new[:whole].splitlines():
            self._take(diary.stem, json.loads(line))

    def _take(self, who: str, event: dict[str, object]) -> None:
        what, receipt, at = str(event["what"]), str(event["receipt"]), float(str(event["at"]))
        if what == "receive":
            numbers = (int(str(event[name])) for name in ("token", "nth", "tries"))
            self.deliveries[receipt] = Delivery(who, str(event["id"]), *numbers)
        found = self.deliveries.get(receipt)
        if found is None:  # the receive was cancelled, so no worker saw the message
            return
        found.at.setdefault(what, at)
        if what in SETTLED:
            found.sure = bool(event["sure"])
        if what == "done":
            self.done.add(found.id)

    def done_since(self, since: float) -> int:
        """Return the number of processed messages that were sent after `since`."""
        return sum(self.sent[id].asked_s > since for id in self.done & self.sent.keys())

    def begun_by_others(self, who: str) -> set[str]:
        """Return the IDs of messages that are done, or that a different process has started.

        A message that `worker` finished but did not ack also counts.
        """
        found = list(self.deliveries.values())
        return self.done | {one.id for one in found if one.who != who and "begin" in one.at}

    def in_hand(self, who: str) -> set[str]:
        """Return the IDs of the messages that a process holds, or held when it was killed."""
        return {
            one.id
            for one in list(self.deliveries.values())
            if one.who == who and not one.at.keys() & {*SETTLED, "stale"}
        }

    # --- checks ---

    def judge(self, dead: Iterable[DeadLetter]) -> None:
        """Assert the queue's guarantees. The queue must be drained, with no dead letter redriven
        yet.
        """
        of_message = defaultdict(list)
        for one in self.deliveries.values():
            of_message[one.id].append(one)
        letters = {letter.id: letter for letter in dead}
        spoiled = {id for id, sent in self.sent.items() if sent.spoiled}
        lost = self.sent.keys() - self.done - letters.keys()
        assert not lost, f"{len(lost)} of {len(self.sent)} lost, such as {self._story(min(lost))}"
        assert letters.keys() == spoiled, "dead and not spoiled, or spoiled and not dead"
        sure = 0
        for id, deliveries in of_message.items():
            deliveries.sort(key=lambda one: one.nth)
            sure += self._nothing_after_its_end(id, deliveries)
            self._tries_are_right(id, deliveries)
        assert sure > len(self.sent) / 2, "hardly any end is sure enough to judge by"
        for id, letter in letters.items():
            assert letter.tries >= SPOILED_TRIES, self._story(id)
            assert any("begin" in one.at for one in of_message[id]), self._story(id)
        self._keys_are_in_order()

    def _nothing_after_its_end(self, id: str, deliveries: list[Delivery]) -> bool:
        ends = [one for one in deliveries if one.sure and one.at.keys() & {"ack", "reject"}]
        assert ends in ([], deliveries[-1:]), f"delivered after its end: {self._story(id)}"
        return bool(ends)

    def _tries_are_right(self, id: str, deliveries: list[Delivery]) -> None:
        """Assert that each earlier delivery counts as a try, unless it was released."""
        certain = doubtful = 0
        for seen, one in enumerate(deliveries):
            unseen = one.nth - 1 - seen
            low, high = certain, certain + doubtful + unseen
            assert low <= one.tries - 1 <= high, f"try {low + 1} to {high + 1}: {self._story(id)}"
            if "release" in one.at and one.sure:
                continue
            if "releasing" in one.at:
                doubtful += 1
            else:
                certain += 1

    def _keys_are_in_order(self) -> None:
        """Assert that no message is delivered until its key's earlier ones are done or dead."""
        of_key = defaultdict(list)
        for one in self.deliveries.values():
            of_key[self.sent[one.id].key].append(one)
        for key, deliveries in of_key.items():
            deliveries.sort(key=lambda one: one.token)
            newest = self.sent[deliveries[0].id]
            assert newest.number == 0, f"{key} began with {self._story(deliveries[0].id)}"
            ended_s = math.inf
            for one in deliveries:
                sent = self.sent[one.id]
                if sent.number != newest.number:
                    story = f"{key}: {newest.number}, then {self._story(one.id)}"
                    assert sent.number == newest.number + 1, f"out of order: {story}"
                    assert ended_s < one.at["receive"], f"before the last one was done: {story}"
                    newest, ended_s = sent, math.inf
                ended_s = min(ended_s, one.at.get("begin" if sent.spoiled else "done", math.inf))

    def _story(self, id: str) -> str:
        """Return the timeline of one message, for an assertion message."""
        events = sorted(
            (at, f"{what} {one.who} (delivery {one.nth}, try {one.tries}, token {one.token})")
            for one in self.deliveries.values()
            if one.id == id
            for what, at in one.at.items()
        )
        return "\n".join(
            [f"{id} {self.sent.get(id)}", *(f"  {at:.3f} {what}" for at, what in events)]
        )

"""Records what happened to each message of an ordered queue, and checks the queue's guarantees.

The record is built from the responses that the producer and the workers received. A delivery whose
response was lost is therefore missing. The checks detect such a delivery from the gap in the
message's delivery counts, and allow for it.
"""

import json
import math
import threading
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from fault_worker import POISON_TRIES, SETTLED

from dss.client import DeadLetter


class Sent(NamedTuple):
    """A message whose send was acknowledged."""

    key: str
    number: int
    """The message's position among the messages of its key, in send order."""
    poison: bool
    requested_s: float


@dataclass
class Delivery:
    """One delivery of a message to one process."""

    worker: str
    id: str
    token: int
    delivery_count: int
    """The message's delivery count at this delivery."""
    tries: int
    lost_leases: int
    at: dict[str, float] = field(default_factory=dict)
    """The time of each event, by name: receive, begin, done, ack, nack and so on."""
    confirmed: bool = False
    """True if the node confirmed the ack, nack, reject or release before the lease expired."""


class Ledger:
    """The record of all sends and deliveries in a queue fault test.

    The producer fills `sent`. `read` loads the deliveries from the files in which the worker
    processes log them.
    """

    def __init__(self) -> None:
        self.sent: dict[str, Sent] = {}
        self.deliveries: dict[str, Delivery] = {}
        """The deliveries, by receipt."""
        self.done: set[str] = set()
        self._offsets: dict[Path, int] = {}
        """The number of bytes read so far from each journal."""
        self._lock = threading.Lock()

    def read(self, journals: Iterable[Path]) -> None:
        with self._lock:
            for journal in journals:
                if journal.exists():
                    self._read_new_events(journal)

    def _read_new_events(self, journal: Path) -> None:
        with open(journal, "rb") as file:
            file.seek(self._offsets.get(journal, 0))
            new = file.read()
        complete_bytes = new.rfind(b"\n") + 1
        self._offsets[journal] = self._offsets.get(journal, 0) + complete_bytes
        for line in new[:complete_bytes].splitlines():
            self._add_event(journal.stem, json.loads(line))

    def _add_event(self, worker: str, event: dict[str, object]) -> None:
        kind, receipt, at = str(event["kind"]), str(event["receipt"]), float(str(event["at"]))
        if kind == "receive":
            numbers = (int(str(event[name])) for name in ("token", "nth", "tries", "lost"))
            self.deliveries[receipt] = Delivery(worker, str(event["id"]), *numbers)
        found = self.deliveries.get(receipt)
        if found is None:  # the receive was cancelled, so no worker saw the message
            return
        found.at.setdefault(kind, at)
        if kind in SETTLED:
            found.confirmed = bool(event["confirmed"])
        if kind == "done":
            self.done.add(found.id)

    def done_since(self, since: float) -> int:
        """Return the number of processed messages that were sent after `since`."""
        return sum(self.sent[id].requested_s > since for id in self.done & self.sent.keys())

    def started_by_others(self, worker: str) -> set[str]:
        """Return the IDs of messages that are finished, or begun by a process other than `worker`.

        A message that `worker` processed but did not ack counts as finished.
        """
        found = list(self.deliveries.values())
        return self.done | {
            delivery.id
            for delivery in found
            if delivery.worker != worker and "begin" in delivery.at
        }

    def held_by(self, worker: str) -> set[str]:
        """Return the IDs of the messages that `worker` has received and is still responsible for.

        For a killed worker, these are the messages that it had when it was killed.
        """
        return {
            delivery.id
            for delivery in list(self.deliveries.values())
            if delivery.worker == worker and not delivery.at.keys() & {*SETTLED, "stale"}
        }

    # --- checks ---

    def verify(self, dead: Iterable[DeadLetter]) -> None:
        """Assert the queue's guarantees. The queue must be drained, with no dead letter redriven
        yet.
        """
        by_message = defaultdict(list)
        for delivery in self.deliveries.values():
            by_message[delivery.id].append(delivery)
        letters = {letter.id: letter for letter in dead}
        poison = {id for id, sent in self.sent.items() if sent.poison}
        lost = self.sent.keys() - self.done - letters.keys()
        assert not lost, (
            f"{len(lost)} of {len(self.sent)} lost, such as {self._timeline(min(lost))}"
        )
        assert letters.keys() == poison, "dead letters differ from the poison messages"
        confirmed = 0
        for id, deliveries in by_message.items():
            deliveries.sort(key=lambda delivery: delivery.delivery_count)
            confirmed += self._check_no_redelivery(id, deliveries)
            self._check_tries(id, deliveries)
        assert confirmed > len(self.sent) / 2, "too few confirmed acks and rejects to check"
        for id, letter in letters.items():
            assert letter.tries >= POISON_TRIES, self._timeline(id)
            assert any("begin" in delivery.at for delivery in by_message[id]), self._timeline(id)
        self._check_key_order()

    def _check_no_redelivery(self, id: str, deliveries: list[Delivery]) -> bool:
        ends = [
            delivery
            for delivery in deliveries
            if delivery.confirmed and delivery.at.keys() & {"ack", "reject"}
        ]
        assert ends in ([], deliveries[-1:]), (
            f"redelivered after ack or reject: {self._timeline(id)}"
        )
        return bool(ends)

    def _check_tries(self, id: str, deliveries: list[Delivery]) -> None:
        """Assert that each delivery of a message reports the right attempt number (`tries`).

        Every earlier delivery counts as an attempt or a lost lease, unless it was released.
        """
        certain = doubtful = 0
        for seen, delivery in enumerate(deliveries):
            unseen = delivery.delivery_count - 1 - seen
            low, high = certain, certain + doubtful + unseen
            assert low <= delivery.tries - 1 + delivery.lost_leases <= high, (
                f"try {low + 1} to {high + 1}: {self._timeline(id)}"
            )
            if "release" in delivery.at and delivery.confirmed:
                continue
            if "releasing" in delivery.at:
                doubtful += 1
            else:
                certain += 1

    def _check_key_order(self) -> None:
        """Assert that messages with the same ordering key are delivered one at a time, in order.

        A message may be delivered only after the previous one was processed or dead-lettered.
        """
        by_key = defaultdict(list)
        for delivery in self.deliveries.values():
            by_key[self.sent[delivery.id].key].append(delivery)
        for key, deliveries in by_key.items():
            deliveries.sort(key=lambda delivery: delivery.token)
            newest = self.sent[deliveries[0].id]
            assert newest.number == 0, f"{key} began with {self._timeline(deliveries[0].id)}"
            ended_s = math.inf
            for delivery in deliveries:
                sent = self.sent[delivery.id]
                if sent.number != newest.number:
                    context = f"{key}: {newest.number}, then {self._timeline(delivery.id)}"
                    assert sent.number == newest.number + 1, f"out of order: {context}"
                    assert ended_s < delivery.at["receive"], (
                        f"before its predecessor was done: {context}"
                    )
                    newest, ended_s = sent, math.inf
                ended_s = min(
                    ended_s, delivery.at.get("begin" if sent.poison else "done", math.inf)
                )

    def _timeline(self, id: str) -> str:
        """Return the timeline of one message, for an assertion message."""
        events = sorted(
            (
                at,
                f"{kind} {delivery.worker} (delivery {delivery.delivery_count}, "
                f"try {delivery.tries}, token {delivery.token})",
            )
            for delivery in self.deliveries.values()
            if delivery.id == id
            for kind, at in delivery.at.items()
        )
        return "\n".join(
            [f"{id} {self.sent.get(id)}", *(f"  {at:.3f} {kind}" for at, kind in events)]
        )

"""The ledger of the queue fault tests detects each kind of violation."""

import json
from pathlib import Path
from typing import Any

import pytest
from fault_ledger import Ledger, Sent

from dss.client import DeadLetter

SENT = {
    "a": Sent("key", 0, False, 0.0),
    "b": Sent("key", 1, False, 0.0),
    "c": Sent("key", 2, True, 0.0),
}
DEAD = (DeadLetter(id="c", age=1.0, tries=3, deliveries=3, cause="rejected"),)
Event = tuple[str, str, dict[str, Any]]


def delivery(receipt: str, token: int, *, nth: int = 1, tries: int = 1, then: str) -> list[Event]:
    """Return the events of one delivery.

    `then` lists the events after the receive. `ack?` is an ack confirmed after the lease expired.
    """
    fields = {"id": receipt[0], "token": token, "nth": nth, "tries": tries, "lost": 0}
    events: list[Event] = [("receive", receipt, fields)]
    for kind in then.split():
        events.append((kind.removesuffix("?"), receipt, {"confirmed": not kind.endswith("?")}))
    return events


A = [
    *delivery("a1", 1, then="releasing release"),
    *delivery("a2", 2, nth=2, then="begin"),
    *delivery("a4", 4, nth=4, tries=3, then="begin done ack"),
]
B = delivery("b1", 5, then="begin done ack")
C = [
    *delivery("c1", 6, then="begin nack"),
    *delivery("c2", 7, nth=2, tries=2, then="begin nack"),
    *delivery("c3", 8, nth=3, tries=3, then="begin reject"),
]


def verify(tmp_path: Path, events: list[Event], dead: tuple[DeadLetter, ...] = DEAD) -> None:
    journal = tmp_path / "worker.journal"
    lines = [
        json.dumps({"kind": kind, "receipt": receipt, "at": at, **more})
        for at, (kind, receipt, more) in enumerate(events)
    ]
    journal.write_text("".join(f"{line}\n" for line in lines))
    ledger = Ledger()
    ledger.sent |= SENT
    ledger.read([journal])
    ledger.verify(dead)


def test_valid_history__accepted(tmp_path: Path) -> None:
    verify(tmp_path, A + B + C)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        (A + C, "lost"),
        (A + B + C + delivery("b2", 9, nth=2, tries=2, then="begin done"), "after ack or reject"),
        (B + A + C, "before its predecessor was done"),
        (delivery("b1", 0, then="begin done ack") + A + C, "began with"),
        (A + B + C[:3] + delivery("c2", 7, nth=2, then="begin reject"), "try 2 to 2"),
        (
            A + delivery("b1", 5, then="releasing release")
            + delivery("b2", 6, nth=2, tries=2, then="begin done ack") + C,
            "try 1 to 1",
        ),
        (A + B + delivery("c3", 8, nth=3, tries=3, then="reject"), "c Sent"),
    ],
    ids=["lost", "after_ack", "early", "order", "try_not_counted", "release_counted", "untried"],
)  # fmt: skip
def test_invalid_history__rejected(tmp_path: Path, events: list[Event], expected: str) -> None:
    with pytest.raises(AssertionError, match=expected):
        verify(tmp_path, events)


def test_dead_letter_that_is_not_poison__rejected(tmp_path: Path) -> None:
    died = DeadLetter(id="b", age=1.0, tries=20, deliveries=20)
    with pytest.raises(AssertionError, match="dead letters differ from the poison"):
        verify(tmp_path, A + B + C, (*DEAD, died))


def test_ack_confirmed_after_lease_expiry__redelivery_is_allowed(tmp_path: Path) -> None:
    late = delivery("b1", 5, then="begin done ack?")
    verify(tmp_path, A + late + delivery("b2", 6, nth=2, tries=2, then="begin done ack") + C)

"""What goes into the coherence cores and what comes out of them.

`CacheNode.step(events, now_ms) -> list[Effect]`; `now_ms` is CLOCK_BOOTTIME in ms. Every memory
effect is answered by exactly one of MemoryRead, MemoryWritten, MemoryFailed with its `txn`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from dss.core.mesi.messages import CacheMessage, Record

# --- events -------------------------------------------------------------------------------


class Receive(msgspec.Struct, frozen=True, gc=False):
    """A message from `peer`, whose link proved that its process is `boot`."""

    peer: str
    boot: str
    message: CacheMessage


class LinkUp(msgspec.Struct, frozen=True, gc=False):
    """A link to `peer`, whose process is `boot`. A new boot means the old process is dead."""

    peer: str
    boot: str
    hands_over: bool = False
    """Its feature level is at least 3: it knows hand-overs, claims and TOUCH."""


class LinkDown(msgspec.Struct, frozen=True, gc=False):
    peer: str


class Tick(msgspec.Struct, frozen=True, gc=False):
    """Time has passed."""


class Read(msgspec.Struct, frozen=True, gc=False):
    """A client reads `key`; answered by Answer with the same `ref`."""

    ref: int
    key: str


class Write(msgspec.Struct, frozen=True, gc=False):
    """A client writes; fields as in GetExclusive."""

    ref: int
    key: str
    op: int
    value: bytes = b""
    content_type: str = ""
    ttl_ms: int = 0
    if_match: tuple[int, ...] | None = None
    if_none_match: tuple[int, ...] | None = None
    delta: int = 0
    keep_end: bool = False
    claim: int = 0


class ReadOrLoad(msgspec.Struct, frozen=True, gc=False):
    """A client reads `key`, or is to be the one who loads it; answered like Read, with a claim.

    It is also to load a value that has at most `stale_ms` left. `load_ms`: how long the claim
    lasts; `wait_ms`: how long the client waits while another one loads.
    """

    ref: int
    key: str
    load_ms: int
    wait_ms: int
    stale_ms: int = 0


class GiveBack(msgspec.Struct, frozen=True, gc=False):
    """A client releases its claim. `failed`: its load ran and produced no value to store."""

    key: str
    claim: int
    failed: bool = False


class Claimed(msgspec.Struct, frozen=True, gc=False):
    """Main memory knows this home; a number for each of its slots, above every version used."""

    sequences: dict[int, int]


class Leave(msgspec.Struct, frozen=True, gc=False):
    """This node is about to stop: others are to serve its keys (handover.py)."""


class ClaimedAfter(msgspec.Struct, frozen=True, gc=False):
    """Answer to ClaimAfter: as Claimed, of the slots that were still `home_boot`'s."""

    home: str
    home_boot: str
    sequences: dict[int, int]


class ClaimAfterFailed(msgspec.Struct, frozen=True, gc=False):
    """ClaimAfter has no answer: main memory may have done it."""

    home: str
    home_boot: str


class Beaten(msgspec.Struct, frozen=True, gc=False):
    """Answer to Beat, if main memory has one. `lost`: the slot is another process's."""

    asked_ms: int
    lost: bool = False


class Looked(msgspec.Struct, frozen=True, gc=False):
    """Answer to Look: the `sequence` of the home's first slot; 0: `home_boot` does not own it."""

    home: str
    home_boot: str
    slot: int
    sequence: int
    asked_ms: int = 0
    own_sequence: int = 0
    """The slot's, if the process that has asked owns it."""


class MemoryRead(msgspec.Struct, frozen=True, gc=False):
    """Answer to ReadMemory and FenceMemory."""

    key: str
    txn: int
    record: Record | None


class MemoryWritten(msgspec.Struct, frozen=True, gc=False):
    """Answer to WriteMemory and DeleteMemory. `existed`: the key had a value before."""

    key: str
    txn: int
    existed: bool = False


class MemoryFailed(msgspec.Struct, frozen=True, gc=False):
    """`unknown`: it may have happened, now or later. `lost`: another process is this home now."""

    key: str
    txn: int
    unknown: bool
    why: str
    lost: bool = False
    code: str = "memory_unavailable"


Event = (
    Receive
    | LinkUp
    | LinkDown
    | Tick
    | Read
    | Write
    | ReadOrLoad
    | GiveBack
    | Claimed
    | Leave
    | ClaimedAfter
    | ClaimAfterFailed
    | Beaten
    | Looked
    | MemoryRead
    | MemoryWritten
    | MemoryFailed
)

# --- effects ------------------------------------------------------------------------------


class Send(msgspec.Struct, frozen=True, gc=False):
    peer: str
    message: CacheMessage


class ReadMemory(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int


class WriteMemory(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int
    version: int
    value: bytes
    content_type: str
    expires_ms: int


class DeleteMemory(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int
    version: int


class FenceMemory(msgspec.Struct, frozen=True, gc=False):
    """Make every write up to `version` in the slot that has not happened yet impossible, and
    read the key, in one step."""

    key: str
    txn: int
    slot: int
    version: int


class Claim(msgspec.Struct, frozen=True, gc=False):
    """Become the owner of this node's slots, however long it takes; answered by Claimed."""


class ClaimAfter(msgspec.Struct, frozen=True, gc=False):
    """Become the owner of those slots of `home` that its process `home_boot` still owns."""

    home: str
    home_boot: str


class Beat(msgspec.Struct, frozen=True, gc=False):
    """Raise the slot's sequence to `version` if it is still this process's; answered by Beaten."""

    slot: int
    version: int
    asked_ms: int


class Look(msgspec.Struct, frozen=True, gc=False):
    """See whether `home_boot` still owns the first slot of `home`, and beats; answered by Looked,
    if main memory has an answer."""

    home: str
    home_boot: str
    asked_ms: int


class Answer(msgspec.Struct, frozen=True, gc=False):
    """The end of a client's request. Below 400: done, with the value and version.

    `status`: 200 read or written, 201 created, 204 deleted, 404, 409, 412, 422, 429, 503, 504.
    `ttl_left_ms` 0: the value has no end.
    """

    ref: int
    status: int
    code: str = ""
    message: str = ""
    version: int = 0
    value: bytes = b""
    content_type: str = ""
    retry_after_ms: int = 0
    ttl_left_ms: int = 0
    claim: int = 0
    """Above 0: whoever asked is the one to load the value."""
    key: str = ""
    """That of the claim."""


class AskBack(msgspec.Struct, frozen=True, gc=False):
    """A near client is to drop this key, and then to say this number. None: all keys (near.py)."""

    client: int
    number: int
    key: str | None


Effect = (
    Send
    | ReadMemory
    | WriteMemory
    | DeleteMemory
    | FenceMemory
    | Claim
    | ClaimAfter
    | Beat
    | Look
    | Answer
    | AskBack
)

FOREVER_MS: Final = 1 << 62

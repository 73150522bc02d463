"""The coherence protocol's messages: frozen structs, encoded by position. A new field goes last.

Every message names its key, the ring epoch, the home's boot, and (as far as they exist yet) the
home's transaction and the requester's request, so that late and duplicate ones can be told apart.
The sender is not in the message: the link that carried it proved node and boot.

What must not live here: behaviour.
"""

from __future__ import annotations

from typing import Final

import msgspec

PUT: Final = 0
DELETE: Final = 1
INCR: Final = 2
TOUCH: Final = 3
"""Gives a value another end, without sending it."""

TAGS: Final = "; dss-tags="
"""In a stored content type: what follows are the value's tags (api/cache_tags.py). A counter keeps
them when it is added to."""

ANY_VERSION: Final = -1
"""`*` in If-Match / If-None-Match: any existing version."""


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value as main memory has it. `expires_ms` is on the reader's CLOCK_BOOTTIME; 0: never."""

    value: bytes
    version: int
    content_type: str = ""
    expires_ms: int = 0


# --- requester -> home --------------------------------------------------------------------


class GetShared(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Read. `floor`: no request below it is open any more; `wait_ms`: give up after this."""

    key: str
    epoch: int
    home_boot: str
    request: int
    floor: int
    wait_ms: int


class GetExclusive(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """Write, with the write itself, so that conditions are checked inside the transaction.

    `ttl_ms` 0: no expiry. `delta` is INCR's. `if_match`/`if_none_match`: versions, or
    ANY_VERSION; None: no condition. INCR with `keep_end`: `ttl_ms` is for a counter that it makes.
    `claim`: written only while this claim is open. `count`: of the writes that this one stands for;
    it uses up as many versions, and is told the last.
    """

    key: str
    epoch: int
    home_boot: str
    request: int
    floor: int
    wait_ms: int
    op: int
    value: bytes = b""
    content_type: str = ""
    ttl_ms: int = 0
    if_match: tuple[int, ...] | None = None
    if_none_match: tuple[int, ...] | None = None
    delta: int = 0
    keep_end: bool = False
    claim: int = 0
    count: int = 1


class InvalidateAck(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    key: str
    epoch: int
    home_boot: str
    txn: int


class FetchReply(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """Answer to Downgrade. `version` 0: there is no copy here any more."""

    key: str
    epoch: int
    home_boot: str
    txn: int
    version: int
    value: bytes = b""
    content_type: str = ""


class GrantAck(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Ends the transaction. `kept` False: no copy is held here."""

    key: str
    epoch: int
    home_boot: str
    txn: int
    kept: bool


class Evict(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """The copy granted by `txn` is gone."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Keep all copies from this home alive. Every request renews likewise."""

    epoch: int
    home_boot: str
    request: int


# --- home -> requester --------------------------------------------------------------------


class Grant(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """The request is done. `state` 0 (I): no copy may be kept, and no ack is wanted.

    `version` 0 with state I: the key was deleted. `ttl_left_ms` 0: no expiry. `boot`: of the
    process that asked (request ids start anew in each).
    """

    key: str
    epoch: int
    home_boot: str
    txn: int
    request: int
    state: int
    version: int
    value: bytes = b""
    content_type: str = ""
    ttl_left_ms: int = 0
    created: bool = False
    boot: str = ""


class Refuse(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The request failed with an HTTP status and a stable code; see STATUSES in directory.py."""

    key: str
    epoch: int
    home_boot: str
    txn: int
    request: int
    status: int
    code: str
    message: str
    version: int = 0
    retry_after_ms: int = 0
    boot: str = ""
    ask_again: bool = False
    """Nothing was done: another node serves the key now, or this one will within a moment."""


class Invalidate(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Destroy the copy, and keep none from a transaction before `txn`."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class Downgrade(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Fall from M or E to S and send the value."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class LeaseGrant(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """The Renew numbered `request` has been taken into account."""

    epoch: int
    home_boot: str
    request: int
    boot: str = ""


# --- hand-over (handover.py): only to nodes that know it ------------------------------------


class Leaving(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """This node stops. It keeps no copies any more, and nobody may keep one from it."""

    epoch: int
    home_boot: str


class Noted(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """To a home that leaves: no copy from it is read here any more; `moved`: and its keys are asked
    for at its stand-in."""

    epoch: int
    home_boot: str
    moved: bool


class TakeOver(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """From a home that leaves, once no copy from it is left: stand in for it."""

    epoch: int
    home_boot: str


class StandsIn(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """The sender serves the keys of `home`, whose process `home_boot` has left."""

    epoch: int
    home: str
    home_boot: str


class Serves(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """The sender serves its own keys."""

    epoch: int
    home_boot: str


class Forgot(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """The first word on a new link, to a home: no copy that a process before it has granted is read
    here any more. `lease_ms`: the sender's own; until all nodes are restarted, they may differ."""

    epoch: int
    home_boot: str
    lease_ms: int


# --- take-over (tenure.py, takeover.py): only to nodes of feature level 3 ---------------------


class Vouch(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """From a home: do you leave my keys to me? `asked_ms`: by its own clock, and comes back."""

    epoch: int
    home_boot: str
    asked_ms: int


class Vouched(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """The sender had not begun to take the keys of that home's process over."""

    epoch: int
    home_boot: str
    asked_ms: int


class Gone(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """The sender takes the keys of that home's process over: end your copies from it."""

    epoch: int
    home: str
    home_boot: str


class GoneNoted(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """Answer to Gone: no copy from that process is read here any more."""

    epoch: int
    home: str
    home_boot: str


# --- audit (audit.py): only to nodes of feature level 3 ----------------------------------------


class Copies(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    """To a home: the sender has copies of these keys, from these transactions."""

    epoch: int
    home_boot: str
    copies: tuple[tuple[str, int], ...]


class CopiesUnknown(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    """Of those, the ones that the home does not know."""

    epoch: int
    home_boot: str
    copies: tuple[tuple[str, int], ...]


# --- claims (claims.py, claiming.py): only to nodes of feature level 3 ------------------------


class GetClaim(msgspec.Struct, frozen=True, array_like=True, tag=30, gc=False):
    """Be the one who loads the value, if the key's version is still `version` (0: no value).

    The first fields are as in GetShared, but its requests have numbers of their own. `load_ms`: the
    claim's length. `park_ms`: how long to wait while another one loads a value that is missing.
    """

    key: str
    epoch: int
    home_boot: str
    request: int
    floor: int
    wait_ms: int
    version: int
    load_ms: int
    park_ms: int


class ClaimReply(msgspec.Struct, frozen=True, array_like=True, tag=31, gc=False):
    """`claim` above 0: load it. `look_again`: read the key anew, after `pause_ms`. Neither: no
    claim is to be had, and `why`."""

    key: str
    epoch: int
    home_boot: str
    request: int
    boot: str
    claim: int = 0
    look_again: bool = False
    pause_ms: int = 0
    why: str = ""


class EndClaim(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """The holder releases its claim. See GiveBack for `failed`, which older homes ignore."""

    key: str
    epoch: int
    home_boot: str
    claim: int
    failed: bool = False


Request = GetShared | GetExclusive | GetClaim
ToHome = GetShared | GetExclusive | InvalidateAck | FetchReply | GrantAck | Evict | Renew
ToAgent = Grant | Refuse | Invalidate | Downgrade | LeaseGrant
ClaimMessage = GetClaim | ClaimReply | EndClaim
HandOverMessage = Leaving | Noted | TakeOver | StandsIn | Serves | Forgot
TenureMessage = Vouch | Vouched | Gone | GoneNoted
AuditMessage = Copies | CopiesUnknown
CacheMessage = ToHome | ToAgent | HandOverMessage | TenureMessage | AuditMessage | ClaimMessage

"""Records the state of a DSSUser's tokens in their names in the nodes' list. No I/O.

A name is `<user id>.<tag>.<stage>`, and a token passes through three stages:

| Stage | Ends when |
|---|---|
| `next` | Every ready node accepts it. It is only in memory, so a restart discards it. |
| `live` | The user's Secret gets another token. |
| The time of its replacement | The overlap is over, and no pod has it in its environment. |

In the first two stages, the tag identifies the user's Secret and name. That links a deleted user's
tokens to its successor even if the Secret is gone and the operator has restarted. The user id must
keep its format, because the operator of 0.3.0 revokes the tokens whose id it does not recognize.
"""

import base64
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dss.deploy.kube.secrets import sha256_of
from dss.server.config.nodes import TokenSpec
from dss_operator.changes.tokens import USER_PREFIX
from dss_operator.resources.common import Item
from dss_operator.resources.user_secret import secret_name_of

NEXT: Final = "next"
LIVE: Final = "live"
RETIRED_MAX: Final = 3
"""How many replaced tokens of one user can be valid at once. A further rotation waits."""
_LABEL_CHARS: Final = 31
"""The readable part of a token's name. The other parts fill the rest of its 64 characters."""
_SECRET_CHARS: Final = 10
_NAME_CHARS: Final = 4


def label(namespace: str, name: str = "") -> str:
    return f"{USER_PREFIX}{namespace}.{name}"[:_LABEL_CHARS]


def id_of(item: Item) -> str:
    """Return the start of the names of a user's tokens. A recreated user gets another one."""
    return f"{label(item.namespace, item.name)}.{sha256_of(item.uid)[:12]}"


def tag_of(item: Item) -> str:
    """Return the hash of a user's Secret, followed by the hash of the user's name."""
    secret = _hash(f"{item.namespace}/{secret_name_of(item)}")
    return secret[:_SECRET_CHARS] + _hash(item.name)[:_NAME_CHARS]


def secret_key(tag: str) -> str:
    """Return the part of a tag that all users with the same Secret share."""
    return tag[:_SECRET_CHARS]


def recorded_tag(entries: Iterable[TokenSpec]) -> str:
    """Return the tag in one user's entries. A tag that 0.3.0 wrote matches no Secret."""
    tags = (token.name.split(".")[-2] for token in entries if stage_of(token) in (NEXT, LIVE))
    return next(tags, "")


def stage_of(token: TokenSpec) -> str:
    return token.name.rpartition(".")[2]


def retired_tokens(entries: Iterable[TokenSpec], current: str, now: float) -> dict[str, int]:
    """Return the time of replacement of each token other than `current`, by hash, oldest first."""
    retired = {}
    for token in sorted(entries, key=lambda token: stage_of(token) == LIVE):
        stage = stage_of(token)
        if stage != NEXT and token.sha256 != sha256_of(current):
            retired[token.sha256] = int(stage if stage.isdecimal() else now)
    return dict(sorted(retired.items(), key=lambda pair: pair[1])[-RETIRED_MAX:])


def entries_for(
    item: Item, rights: TokenSpec, retired: dict[str, int], live: str = "", new: str = ""
) -> list[TokenSpec]:
    """Return a user's entries. All of them get the current rights."""
    suffixes = {digest: f"{digest[:8]}.{since}" for digest, since in retired.items()}
    if live:
        suffixes[sha256_of(live)] = f"{tag_of(item)}.{LIVE}"
    elif retired:
        # The last token's overlap starts only once the Secret has another token.
        suffixes[next(reversed(retired))] = f"{tag_of(item)}.{LIVE}"
    if new:
        suffixes[sha256_of(new)] = f"{tag_of(item)}.{NEXT}"
    return [
        replace(rights, name=f"{rights.name}.{suffix}", sha256=digest)
        for digest, suffix in suffixes.items()
    ]


def inherited_entries(
    item: Item, rights: TokenSpec, entries: list[TokenSpec], now: float
) -> list[TokenSpec]:
    """Return a predecessor's entries as those of `item`, whose Secret has no token yet."""
    # After a crash, a `next` token may already have been in the Secret, and thus be in a pod.
    # It most likely was not, so it counts as the oldest one.
    unconfirmed = {token.sha256: 0 for token in entries if stage_of(token) == NEXT}
    return entries_for(item, rights, unconfirmed | retired_tokens(entries, "", now))


def _hash(text: str) -> str:
    return base64.urlsafe_b64encode(bytes.fromhex(sha256_of(text))).decode()

"""Parse AUTH_TOKENS, a JSON array of `{name, sha256, role}` with optional restrictions.

Nodes are configured with each token's SHA-256, never with the token itself. Tokens are long and
random, so a slow password hash would add no security.
"""

import re
from datetime import datetime
from typing import Annotated, Any, Final

import msgspec

from dss.base.limits import AUTH_TOKENS_MAX
from dss.server.common.internal_limits import SETTING_FILE_BYTES_MAX
from dss.server.config.entries import Fault, decode_entries
from dss.server.config.nodes import TokenSpec
from dss.server.config.scopes import Rule, rules_problem

ADMIN: Final = "admin"
CLIENT: Final = "client"
VIEWER: Final = "viewer"
ROLES: Final = (ADMIN, CLIENT, VIEWER)
RANKS: Final = {VIEWER: 0, CLIENT: 1, ADMIN: 2}
"""A role includes those with a lower rank."""
_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,62}[A-Za-z0-9])?")
_SHA256: Final = re.compile(r"[0-9a-f]{64}")
_EMPTY_LIST: Final = re.compile(r"\s*\[\s*\]\s*")
_Time = Annotated[datetime, msgspec.Meta(tz=True)]


def is_empty_list(text: str) -> bool:
    return _EMPTY_LIST.fullmatch(text) is not None


def parse_tokens(text: str) -> tuple[tuple[TokenSpec, ...], list[Fault]]:
    """Return the parsed tokens and any errors. Errors never quote text that could be a token."""
    tokens, faults = decode_entries(
        text, TokenSpec, _field_problem, chars_max=SETTING_FILE_BYTES_MAX
    )
    names = set()
    name_by_hash: dict[str, str] = {}
    for token in tokens:
        other = name_by_hash.setdefault(token.sha256, token.name)
        if token.name in names:
            faults.append(Fault(f'the name "{token.name}" appears twice'))
        elif other != token.name:
            faults.append(Fault(f'"{other}" and "{token.name}" have the same token'))
        names.add(token.name)
    if not tokens and not faults:
        faults.append(
            Fault("the list is empty, so no client could log in: expected at least one token")
        )
    if len(tokens) > AUTH_TOKENS_MAX:
        faults.append(Fault(f"expected at most {AUTH_TOKENS_MAX} tokens, found {len(tokens)}"))
    return tuple(tokens), faults


def _field_problem(name: str, value: Any) -> str | None:
    """Return why a field is invalid, without its value: the user may have entered the token."""
    if name == "allow":
        if problem := _allow_problem(value):
            return f'"allow": {problem}'
    elif name == "declared_queues_only":
        if not isinstance(value, bool):
            return f'"{name}" must be true or false'
    elif not isinstance(value, str):
        return f'"{name}" must be a string'
    elif name == "name" and not _NAME.fullmatch(value):
        return '"name" must be 1 to 64 characters of a-z, A-Z, 0-9 and . _ -'
    elif name == "sha256" and not _SHA256.fullmatch(value):
        return (
            '"sha256" must be the 64 hex digits (lower case) of the token\'s SHA-256, '
            f"found {len(value)} characters"
        )
    elif name == "role" and value not in ROLES:
        return f'"role" must be {ADMIN}, {CLIENT} or {VIEWER}'
    elif name == "until" and parse_time(value) is None:
        return '"until" must be a time with a time zone, such as 2030-01-31T00:00:00Z'
    return None


def parse_time(text: str) -> datetime | None:
    """Parse an RFC 3339 time. Return None if it is malformed or has no time zone."""
    try:
        time: datetime = msgspec.convert(text, _Time)
    except msgspec.ValidationError, UnicodeEncodeError:
        return None
    return time


def _allow_problem(value: Any) -> str | None:
    try:
        return rules_problem(msgspec.convert(value, tuple[Rule, ...]))
    except msgspec.ValidationError:
        return 'expected rules such as [{"actions": ["queue.send"], "prefixes": ["team-a/"]}]'

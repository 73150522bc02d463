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
from dss.server.config.jsonlist import Fault, Fields, ListReader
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
    reader = _TokenReader(text)
    if reader.read(chars_max=SETTING_FILE_BYTES_MAX):
        if not reader.tokens and not reader.faults:
            reader.fault(
                0, "the list is empty, so no client could log in: expected at least one token"
            )
        if len(reader.tokens) > AUTH_TOKENS_MAX:
            reader.fault(
                0, f"expected at most {AUTH_TOKENS_MAX} tokens, found {len(reader.tokens)}"
            )
    return tuple(reader.tokens), reader.faults


class _TokenReader(ListReader):
    fields = ("name", "sha256", "role")
    optional = ("allow", "until", "declared_queues_only")
    nested = ("allow",)
    noun = "token"
    secret = True

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.tokens: list[TokenSpec] = []
        self._names: set[str] = set()
        self._name_by_hash: dict[str, str] = {}

    def accept(self, fields: Fields) -> None:
        token = msgspec.convert({name: value for name, (value, _) in fields.items()}, TokenSpec)
        other = self._name_by_hash.setdefault(token.sha256, token.name)
        if token.name in self._names:
            self.fault(fields["name"][1], f'the name "{token.name}" appears twice')
        elif other != token.name:
            self.fault(fields["sha256"][1], f'"{other}" and "{token.name}" have the same token')
        self._names.add(token.name)
        self.tokens.append(token)

    def check(self, name: str, value: Any, at: int) -> None:
        if name == "allow":
            if problem := _allow_problem(value):
                self.fault(at, f'"allow": {problem}')
        elif name == "declared_queues_only":
            if not isinstance(value, bool):
                self.fault(at, f'"{name}" must be true or false')
        elif not isinstance(value, str):
            self.fault(at, f'"{name}" must be a string')
        elif name == "name" and not _NAME.fullmatch(value):
            self.fault(at, '"name" must be 1 to 64 characters of a-z, A-Z, 0-9 and . _ -')
        elif name == "sha256" and not _SHA256.fullmatch(value):
            # Do not quote the value: the user may have entered the token instead of its hash.
            self.fault(
                at,
                '"sha256" must be the 64 hex digits (lower case) of the token\'s SHA-256, '
                f"found {len(value)} characters",
            )
        elif name == "role" and value not in ROLES:
            self.fault(at, f'"role" must be {ADMIN}, {CLIENT} or {VIEWER}')
        elif name == "until" and parse_time(value) is None:
            self.fault(at, '"until" must be a time with a time zone, such as 2030-01-31T00:00:00Z')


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
    except msgspec.ValidationError, UnicodeEncodeError:
        return 'expected rules such as [{"actions": ["queue.send"], "prefixes": ["team-a/"]}]'

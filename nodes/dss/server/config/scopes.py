"""The scope of a bearer token: the actions that it may perform, and on which names."""

from collections.abc import Iterable
from typing import Final

import msgspec

from dss.base.limits import NAME_BYTES_MAX, SCOPE_PREFIXES_MAX
from dss.base.names import size_if_too_long
from dss.server.config.secret_keys import is_chunk_index

LOCK_READ: Final = "lock.read"
LOCK_ACQUIRE: Final = "lock.acquire"
LOCK_BREAK: Final = "lock.break"
QUEUE_DESCRIBE: Final = "queue.describe"
QUEUE_PEEK: Final = "queue.peek"
QUEUE_CREATE: Final = "queue.create"
QUEUE_SEND: Final = "queue.send"
QUEUE_RECEIVE: Final = "queue.receive"
QUEUE_MANAGE: Final = "queue.manage"
CACHE_READ: Final = "cache.read"
CACHE_WRITE: Final = "cache.write"

ACTIONS: Final[dict[str, tuple[str, ...]]] = {
    LOCK_READ: (),
    LOCK_ACQUIRE: (LOCK_READ,),
    LOCK_BREAK: (LOCK_READ,),
    QUEUE_DESCRIBE: (),
    QUEUE_PEEK: (QUEUE_DESCRIBE,),
    QUEUE_CREATE: (QUEUE_DESCRIBE,),
    # The SDK's workers and task senders create their queue if it is missing.
    QUEUE_SEND: (QUEUE_CREATE, QUEUE_DESCRIBE),
    QUEUE_RECEIVE: (QUEUE_CREATE, QUEUE_DESCRIBE),
    QUEUE_MANAGE: (QUEUE_CREATE, QUEUE_DESCRIBE, QUEUE_PEEK),
    CACHE_READ: (),
    CACHE_WRITE: (CACHE_READ,),
}
"""Maps each action to the actions that it includes."""
ACTION_PATTERNS: Final = (*ACTIONS, "lock.*", "queue.*", "cache.*", "*")
"""The values that a rule's `actions` may have."""


class Rule(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Allows some actions on the names that start with one of some prefixes."""

    actions: tuple[str, ...]
    prefixes: tuple[str, ...]


def rules_problem(rules: Iterable[Rule]) -> str | None:
    """Return why `rules` are not a valid scope, or None. The result quotes none of their text."""
    count = 0
    for number, rule in enumerate(rules, 1):
        if problem := _rule_problem(rule):
            return f"rule {number} {problem}"
        count += len(rule.prefixes)
    if not count:
        return "expected at least one rule"
    if count > SCOPE_PREFIXES_MAX:
        return f"expected at most {SCOPE_PREFIXES_MAX} prefixes in all rules, found {count}"
    return None


def _rule_problem(rule: Rule) -> str | None:
    if not rule.actions or not set(rule.actions) <= set(ACTION_PATTERNS):
        return f"has an unknown action, or none: expected {', '.join(ACTION_PATTERNS)}"
    if not rule.prefixes:
        return 'has no prefix: use "" for all names'
    for prefix in rule.prefixes:
        # The cache stores its tags under keys that start with a control character.
        if not prefix.isprintable() or size_if_too_long(prefix):
            return f"has a prefix that is not printable text of at most {NAME_BYTES_MAX} bytes"
        if prefix.endswith("*"):
            return 'has a prefix that ends in "*", but a prefix is not a pattern: remove the "*"'
    return None


class Scope:
    """The union of a token's rules.

    Attributes:
        prefixes: the allowed prefixes of each action, sorted. None of them starts with another.
    """

    def __init__(self, rules: Iterable[Rule]) -> None:
        allowed: dict[str, set[str]] = {action: set() for action in ACTIONS}
        for rule in rules:
            for action, included in ACTIONS.items():
                if {action, f"{action.partition('.')[0]}.*", "*"}.intersection(rule.actions):
                    for each in (action, *included):
                        allowed[each].update(rule.prefixes)
        self.prefixes = {action: _shortest(prefixes) for action, prefixes in allowed.items()}

    def allows(self, action: str, name: str) -> bool:
        if action == CACHE_READ and is_chunk_index(name):  # It can list the key of a session.
            action = CACHE_WRITE
        return name.startswith(self.prefixes[action])

    def within(self, action: str, prefix: str = "") -> tuple[str, ...]:
        """Return the prefixes of the allowed names among those that start with `prefix`."""
        if self.allows(action, prefix):
            return (prefix,)
        return tuple(each for each in self.prefixes[action] if each.startswith(prefix))

    def includes(self, other: Scope) -> bool:
        """Return True if this scope allows everything that `other` allows."""
        return all(
            self.allows(action, prefix)
            for action, prefixes in other.prefixes.items()
            for prefix in prefixes
        )


def _shortest(prefixes: set[str]) -> tuple[str, ...]:
    kept: list[str] = []
    for prefix in sorted(prefixes):
        if not kept or not prefix.startswith(kept[-1]):
            kept.append(prefix)
    return tuple(kept)

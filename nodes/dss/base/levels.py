"""Feature levels: what each one brings, and which this release supports.

A state machine's behaviour changes only where its group's log raises the level (an entry of kind
LEVEL), so that releases which differ agree while nodes are upgraded one after another
(docs/decisions/0012-feature-levels.md). A group begins at BASE_LEVEL. A change of what `apply`
does, of a command's fields, or of a snapshot's bytes belongs to a new level; a level, once
released, means the same for ever.
"""

from __future__ import annotations

from typing import Final

BASE_LEVEL: Final = 1
"""That of a group whose log has no level entry, and of a node that tells none."""
FEATURE_LEVEL: Final = 4
"""The newest that this release supports; it reads all from BASE_LEVEL on."""

CACHE_HAND_OVER_LEVEL: Final = 3
"""From which on cache nodes know the messages of a hand-over."""

LEVELS: Final[dict[int, str]] = {
    1: "everything before there were levels",
    2: "the levels themselves: a machine's snapshot names its own; locks: kept places lapse, "
    "repeats of a request that waits get its answer, waits and holders are bounded in all",
    3: "queues: order by key, priorities, lives, deduplication, dead letters to read and send "
    "again, messages given back without a try, settings changed one at a time, batches of mere "
    "bodies as one command; cache nodes: at a planned stop another one serves the keys meanwhile",
    4: "queues: max_bytes, a message whose TTL expires after a failed attempt becomes a dead "
    "letter, small queues can use a partition that another queue has filled",
}
"""What each level brings; every one from BASE_LEVEL to FEATURE_LEVEL has its line."""

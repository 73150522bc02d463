"""Rules out most messages of a text search before they are described and their tasks decoded.

Each match contains some literal texts. The prefilter looks for those in the joined texts of many
messages at once, and checks single messages only in a group that has them. It may keep a message
that does not match, but never drops one that does. `matching.py` has the exact rules.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from dss.base.limits import KIB
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import decode_payload
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.records import Record
from dss.server.services.queues.admin.matching import COMPRESSED
from dss.server.services.queues.admin.words import folded, unescaped, words_of

GROUP_MESSAGES: Final = 32
GROUP_BYTES_MAX: Final = 256 * KIB
"""The messages of a larger group are checked one by one, so that the event loop runs in between."""
_EXPONENT: Final = re.compile(r"\de[-+]\d")
"""A listing shows a stored 0.00001 as 1e-05."""
_MESSAGE_ID: Final = re.compile(r"\d-\d")
_LETTERS: Final = re.compile(r"[^\W_]+")


class Prefilter:
    """Checks the messages of one partition for a search's text.

    Args:
        payloads: the payloads of the messages. One that could not be read may be missing.
    """

    def __init__(self, search: str, partition: int, payloads: Payloads, *, by_words: bool) -> None:
        self._partition = partition
        self._payloads = payloads
        self._may_be_in = _quick_check(search, by_words)
        self._may_name_message = _MESSAGE_ID.search(folded(unescaped(search))) is not None

    def candidates(self, records: Sequence[Record]) -> Iterator[Record | None]:
        """Yield the records that may match, and None after other work, so the caller can pause."""
        for start in range(0, len(records), GROUP_MESSAGES):
            group = records[start : start + GROUP_MESSAGES]
            size = sum([record.size + record.metadata_size for record in group])
            if size > GROUP_BYTES_MAX or self._may_match(group):
                for record in group:
                    yield record if self._may_match((record,)) else None
            else:
                yield None

    def _may_match(self, records: Sequence[Record]) -> bool:
        """Return False if none of the `records` matches."""
        sequences = [record.sequence for record in records]
        messages = list(map(decode_payload, filter(None, map(self._payloads.get, sequences))))
        bodies = b"\n".join([message.body for message in messages])
        if COMPRESSED in bodies:
            return True
        texts = [bodies.decode(errors="replace")]
        if b"\\" in bodies and (b"\\u" in bodies or b"\\x" in bodies):
            if b"\\\\u" in bodies or b"\\\\x" in bodies:  # Celery has a `repr` inside its JSON.
                return True
            texts.append(unescaped(texts[0]))
        if self._may_name_message:
            texts += [message_id(self._partition, sequence) for sequence in sequences]
        for message in messages:
            if message.key:
                texts.append(message.key)
            if message.headers:  # They may have the task's id or name.
                texts += message.headers.values()
        for failure in {record.failure_id: record.failure for record in records}.values():
            texts.append(failure.reason)
            texts += dict(failure.headers or ()).values()
        return self._may_be_in(folded("\n".join(texts)))


def _quick_check(search: str, by_words: bool) -> Callable[[str], bool]:
    """Return a function that is False for a folded text in which the search cannot match."""
    if _EXPONENT.search(folded(search)):
        return lambda _: True
    if by_words:
        return words_of(search).may_be_in
    # Only the letters and digits, because a listing has other spaces and escapes than the body.
    literals = _LETTERS.findall(folded(unescaped(search)))
    return lambda text: all(literal in text for literal in literals)

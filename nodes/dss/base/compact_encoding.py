"""Negotiates shorter WebSocket responses to queue requests (docs/reference/streams.md).

A client requests compact responses with the header `DSS-Answers: brief` when it opens the
WebSocket. A node of an older release ignores the header, so the client must detect the encoding of
each response from its fields.
"""

from typing import Any, Final

HINTS_HEADER: Final = "DSS-Leader-Hints"
"""With this handshake header, a client gets pushes that name the leader of a queue or of locks."""
ENCODING_HEADER: Final = "DSS-Answers"
COMPACT_ENCODING: Final = "brief"
SECRETS_HEADER: Final = "DSS-Receipt-Secrets"
"""A client sends this header to declare that it builds receipts with the `secret` of a compact
`receive` response. A client of an older release would build invalid receipts from the delivery
count, so a client without the header gets regular `receive` responses.
"""
COMPACT_HEADERS: Final = {ENCODING_HEADER: COMPACT_ENCODING, SECRETS_HEADER: "1"}


def sent_ids(response: dict[str, Any], count: int) -> list[str]:
    """Return the ids of `count` sent messages, from a response that gives only the first one."""
    prefix, first = f"{response['partition']}-", response["first"]
    return [f"{prefix}{sequence}" for sequence in range(first, first + count)]

"""Decodes text by the charset of its content type, for the SDK and the command line."""

import re
from contextlib import suppress
from typing import Final

_CHARSET: Final = re.compile(r';\s*charset="?([\w.:-]+)', re.IGNORECASE)


def decode_text(data: bytes, content_type: str) -> str | None:
    """Decode `data` with the charset in `content_type`, or else as UTF-8. Return None if both fail.

    The fallback is needed because UTF-8 is often mislabelled, for example as `us-ascii` or
    `utf8mb4`.
    """
    for charset in (*_CHARSET.findall(content_type)[:1], "utf-8"):
        with suppress(LookupError, ValueError):
            return data.decode(charset)
    return None

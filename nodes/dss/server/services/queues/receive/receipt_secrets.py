"""Draws the secrets that make receipts unguessable. See core/queues/receipts.py."""

import os
from array import array
from collections.abc import Iterator
from typing import Final

from dss.server.core.queues.receipts import SECRET_MIN

_BYTES_AT_ONCE: Final = 4_096
"""One system call supplies the secrets of several hundred receives."""


def receipt_secrets() -> Iterator[int]:
    """Yield secrets without end. No secret can be predicted from the others."""
    while True:
        for bits in array("Q", os.urandom(_BYTES_AT_ONCE)):
            yield SECRET_MIN + bits % SECRET_MIN

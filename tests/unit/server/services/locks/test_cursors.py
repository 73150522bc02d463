"""Pagination cursors: round trips, and the rejection of invalid cursors."""

import pytest

from dss.base.errors import Invalid
from dss.server.core.locks.machine import LockMachine
from dss.server.services.locks.cursors import decode_cursor, encode_cursor
from dss.server.services.locks.reads import _resolve_cursor


@pytest.mark.parametrize("name", ["a", "orders/42", "ü~ ?&%", "x" * 256])
def test_cursor__round_trips_and_is_url_safe(name: str) -> None:
    cursor = encode_cursor(name)
    assert decode_cursor(cursor) == name
    assert cursor.replace("-", "").replace("_", "").isalnum()


def test_invalid_cursor__is_refused() -> None:
    machine = LockMachine()
    assert _resolve_cursor(machine, "") == ""
    assert _resolve_cursor(machine, encode_cursor("zzz")) == "zzz"
    for cursor in ("zzz", "%FF", "not a cursor", encode_cursor("zzz")[:-2], "ü"):
        with pytest.raises(Invalid, match="begin again without a cursor"):
            _resolve_cursor(machine, cursor)

"""A list's `next`, there and back; and what is none."""

import pytest

from dss.base.errors import Invalid
from dss.core.locks.machine import LockMachine
from dss.services.locks.cursors import cursor_after, name_before
from dss.services.locks.reads import CHECKED_CURSORS_LEVEL, _after


@pytest.mark.parametrize("name", ["a", "orders/42", "ü~ ?&%", "x" * 256])
def test_cursor__means_its_name_and_is_safe_in_a_url(name: str) -> None:
    cursor = cursor_after(name)
    assert name_before(cursor) == name
    assert cursor.replace("-", "").replace("_", "").isalnum()


def test_what_no_page_gave__is_refused_once_all_nodes_know_cursors() -> None:
    machine = LockMachine()
    assert _after(machine, "zzz") == "zzz"
    machine.set_level(0, 0, CHECKED_CURSORS_LEVEL)
    assert _after(machine, "") == ""
    assert _after(machine, cursor_after("zzz")) == "zzz"
    for cursor in ("zzz", "%FF", "not a cursor", cursor_after("zzz")[:-2], "ü"):
        with pytest.raises(Invalid, match="begin again without a cursor"):
            _after(machine, cursor)

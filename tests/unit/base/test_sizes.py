"""The sizes that the SDK's and the command line's options accept."""

import pytest

from dss.base.sizes import parse_size


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0), ("1000", 1_000), ("1000.0 B", 1_000), (" 16  MB ", 16 * 10**6),
        ("1.5gb", 15 * 10**8), ("64Mi", 64 * 2**20), ("1TiB", 2**40), ("1.5", None), ("-1", None),
        ("5 bananas", None), ("", None), ("1iB", None),
    ],
)  # fmt: skip
def test_size__is_parsed_exactly_or_refused(text: str, size: int | None) -> None:
    assert parse_size(text) == size

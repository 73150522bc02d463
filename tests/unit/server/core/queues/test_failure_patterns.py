"""The patterns by which failure reasons are grouped."""

import pytest

from dss.server.core.queues.failures import pattern_of


@pytest.mark.parametrize(
    ("reason", "pattern"),
    [
        ("order 17 not found", "order * not found"),
        ("user_42 timed out after 1.25 s on 10.0.3.17:6379", "user_* timed out after * s on *:*"),
        ("no job 550E8400-e29b-abcd-a716-446655440000.", "no job *."),
        ("<Task at 0x7fad17030d50> in commit deadbeef01", "<Task at *> in commit *"),
        ("HTTP 503 for order 7", "HTTP 503 for order *"),
        ("[Errno 111] Connection refused", "[Errno 111] Connection refused"),
        ("a bad face", "a bad face"),
    ],
)
def test_pattern__hides_ids_and_numbers_but_not_error_codes(reason, pattern):
    assert pattern_of(reason) == pattern

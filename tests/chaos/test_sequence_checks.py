"""The checks of a fault sequence find each kind of violation. No process runs here."""

import math

import pytest
from sequence_cluster import INITIAL
from sequence_history import Histories, Hold
from sequence_rule import status_omissions, waiting_homes

from simulation.linearize import Operation
from simulation.sequences.events import parse


@pytest.mark.parametrize(
    ("second", "found"),
    [
        (Hold(6, "a", 0, 3, 4), []),
        (Hold(6, "b", 0, 1, 4), []),
        (Hold(6, "a", 0, 1, 4), ["a lock had two holders"]),
        (Hold(5, "b", 0, 1, 4), ["the fencing tokens do not increase"]),
        (Hold(4, "b", 3, 4, 5), ["the fencing tokens do not increase"]),
    ],
)
def test_holds__must_exclude_each_other_and_have_increasing_tokens(second, found):
    histories = Histories()
    histories.holds = [Hold(5, "a", 0, 1, 2), second]
    assert [text.partition(":")[0] for text in histories.violations()] == found


def test_messages__a_lost_one_and_a_delivery_after_an_ack_are_found():
    histories = Histories()
    histories.sent["mails"] = {"fine", "lost", "twice"}
    histories.received_s, histories.acked_s = {"fine": 1, "twice": 3}, {"fine": 2, "twice": 2}
    assert histories.undelivered("mails") == {"lost"}
    assert list(histories.violations()) == ["message twice was delivered after its ack"]


@pytest.mark.parametrize(("read", "count"), [("new", 0), ("unknown-7", 0), ("old", 1), ("", 1)])
def test_cache__a_stale_read_is_found_among_many_unknown_outcomes(read, count):
    histories = Histories()
    histories.cache.operations["key"] = [
        *(Operation(0, math.inf, ("PUT", f"unknown-{number}")) for number in range(50)),
        Operation(0, 1, ("PUT", "old")),
        Operation(2, 3, ("PUT", "new")),
        Operation(4, 5, ("GET", read)),
    ]
    assert len(list(histories.violations())) == count


def test_status__must_fail_and_name_each_node_and_link():
    state = INITIAL.after(parse("pause queue-2; cut cache-2>cache-1"))
    report = {"failed_nodes": ["queue-2"], "failed_links": [["cache-1", "cache-2"]]}
    assert not list(status_omissions(state, 1, report))
    assert len(list(status_omissions(state, 0, {}))) == 3


def test_lease_wait__counts_only_if_a_node_is_absent_and_it_outlasts_the_deadline():
    state = INITIAL.after(parse("kill cache-3"))
    report = {"lease_waits": [{"node": "cache-1", "home": "cache-3", "wait_ms": 5_000}]}
    assert waiting_homes(state, report, left_s=4) == {"cache-3"}
    assert not waiting_homes(state, report, left_s=6)
    assert not waiting_homes(INITIAL, report, left_s=4)

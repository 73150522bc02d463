"""The background audit finds, counts and drops a copy that its home does not know of."""

from __future__ import annotations

from typing import Any

from takeover_steps import node, said, sent

from dss.core.mesi import effects as fx
from dss.core.mesi import messages as ms
from dss.core.mesi.audit import AUDIT_MS

NOW_MS = AUDIT_MS - 500


def reader_with_a_copy() -> Any:
    reader = node("c", "a")
    (ask,) = sent(reader.step([fx.Read(1, "k")], NOW_MS), ms.GetShared)
    reader.step([said("a", ms.Grant("k", 1, "a1", 7, ask.request, 1, 40, b"v", boot="c1"))], NOW_MS)
    (named,) = sent(reader.step([fx.Tick()], AUDIT_MS), ms.AuditRequest)
    assert named.copies == (("k", 7),)
    return reader


def test_home_does_not_know_of_a_copy__it_is_counted_and_ends() -> None:
    reader, home = reader_with_a_copy(), node("a", "c")
    asked = ms.AuditRequest(1, "a1", (("k", 7),))
    (answer,) = sent(home.step([said("c", asked)], AUDIT_MS), ms.AuditReply)
    assert reader.agent.lookup("k", AUDIT_MS + 1) is not None
    reader.step([said("a", answer)], AUDIT_MS + 1)
    assert reader.agent.counters.unknown == 1
    assert reader.agent.lookup("k", AUDIT_MS + 2) is None


def test_copy_has_ended_meanwhile__no_fault() -> None:
    reader = reader_with_a_copy()
    reader.step([said("a", ms.Invalidate("k", 1, "a1", 8))], AUDIT_MS + 1)
    reader.step([said("a", ms.AuditReply(1, "a1", (("k", 7),)))], AUDIT_MS + 2)
    assert reader.agent.counters.unknown == 0


def test_home_knows_the_copy__says_nothing() -> None:
    home = node("a", "c")
    home.step([said("c", ms.OwnershipAck(1, "a1", 9_000)), fx.LinkDown("b")], 9_001)
    home.step([said("c", ms.GetShared("k", 1, "a1", 1, 1, 5_000))], 9_002)
    (grant,) = sent(home.step([fx.MemoryRead("k", 1, ms.Record(b"v", 40))], 9_003), ms.Grant)
    copies = ms.AuditRequest(1, "a1", (("k", grant.txn),))
    assert sent(home.step([said("c", copies)], 9_004), ms.AuditReply) == []

"""The background audit finds, counts and drops a copy that its home does not know of."""

from typing import Any

from takeover_steps import node, received, sent

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.audit import AUDIT_MS

NOW_MS = AUDIT_MS - 500


def reader_with_a_copy() -> Any:
    reader = node("c", "a")
    (read_request,) = sent(reader.step([fx.Read(1, "k")], NOW_MS), ms.GetShared)
    reader.step(
        [received("a", ms.Grant("k", 1, "a1", 7, read_request.request, 1, 40, b"v", boot="c1"))],
        NOW_MS,
    )
    (named,) = sent(reader.step([fx.Tick()], AUDIT_MS), ms.AuditRequest)
    assert named.copies == (("k", 7),)
    return reader


def test_copy_unknown_to_its_home__is_counted_and_dropped() -> None:
    reader, home = reader_with_a_copy(), node("a", "c")
    audit_request = ms.AuditRequest(1, "a1", (("k", 7),))
    (result,) = sent(home.step([received("c", audit_request)], AUDIT_MS), ms.AuditReply)
    assert reader.agent.lookup("k", AUDIT_MS + 1) is not None
    reader.step([received("a", result)], AUDIT_MS + 1)
    assert reader.agent.counters.unknown == 1
    assert reader.agent.lookup("k", AUDIT_MS + 2) is None


def test_copy_invalidated_during_the_audit__is_not_a_fault() -> None:
    reader = reader_with_a_copy()
    reader.step([received("a", ms.Invalidate("k", 1, "a1", 8))], AUDIT_MS + 1)
    reader.step([received("a", ms.AuditReply(1, "a1", (("k", 7),)))], AUDIT_MS + 2)
    assert reader.agent.counters.unknown == 0


def test_home_knows_the_copy__sends_no_reply() -> None:
    home = node("a", "c")
    home.step([received("c", ms.OwnershipAck(1, "a1", 9_000)), fx.LinkDown("b")], 9_001)
    home.step([received("c", ms.GetShared("k", 1, "a1", 1, 1, 5_000))], 9_002)
    (grant,) = sent(home.step([fx.StoreRead("k", 1, ms.Record(b"v", 40))], 9_003), ms.Grant)
    copies = ms.AuditRequest(1, "a1", (("k", grant.txn),))
    assert sent(home.step([received("c", copies)], 9_004), ms.AuditReply) == []

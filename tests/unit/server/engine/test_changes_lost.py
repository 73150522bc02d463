"""The caller is notified when another leader's entry overwrites its configuration change."""

from snapshotter_loop import GROUP, Loop

from dss.server.core.raft.messages import (
    NOOP,
    AppendRequest,
    AppendResponse,
    Configuration,
    Entry,
    Member,
    VoteResponse,
)


def test_membership_change_is_overwritten__the_caller_gets_indeterminate() -> None:
    """The change is the only outstanding entry: no command proposal is in flight."""
    loop = Loop(Configuration(tuple(Member(name, "inc") for name in "abc")))
    engine, raft = loop.engine, loop.group.raft
    while raft.role != "leader":
        loop.now += 100
        loop.run(1)
        for pre in (True, False):
            vote = VoteResponse(GROUP, raft.term + pre, True, pre)
            engine.receive("b", "inc", [vote])
            loop.run(1)
    engine.receive("b", "inc", [AppendResponse(GROUP, raft.term, True, raft.last_index)])
    loop.run()
    outcomes: list[str] = []
    engine.change_members(GROUP, Member("d", "inc"), remove=False, done=outcomes.append)
    loop.run(1)
    at, term = raft.last_index, raft.term + 1
    before = raft.log.term_at(at - 1)
    assert list(loop.group.changes) == [at]
    assert before is not None
    entry = Entry(at, term, NOOP, 0, b"")
    engine.receive("c", "inc", [AppendRequest(GROUP, term, at - 1, before, at, (entry,))])
    loop.run()
    assert loop.group.applied_index == at
    assert outcomes == ["indeterminate"]

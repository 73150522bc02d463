"""Thrifty replication: entries are batched for voters that the quorum does not need."""

import pytest

from dss.server.core.raft import effects as fx
from dss.server.core.raft import membership
from dss.server.core.raft import messages as msg
from dss.server.core.raft.raft import DEFERRED_APPLY_BYTES_MAX, NEVER_MS
from dss.server.core.raft.thrift import LAZY_PERIODS_MAX, RESELECT_MS
from helpers.in_process.raft_cores import Cluster

LAZY_MS = 5


def leading(size: int = 3, **settings: object) -> Cluster:
    """Return a cluster led by n1, with no entries deferred."""
    cluster = Cluster(size, lazy_ms=LAZY_MS, **settings)
    cluster.elect("n1")
    cluster.tick(50)
    cluster.settle()
    return cluster


def thrift(cluster: Cluster):
    leading = cluster["n1"].raft._leading
    assert leading is not None
    return leading.thrift


def lazy_voter(cluster: Cluster) -> str:
    (name,) = (n for n, peer in cluster["n1"].raft.status()["peers"].items() if peer["lazy"])
    return name


def propose(cluster: Cluster, *payloads: bytes, settle: bool = True) -> dict[str, list[int]]:
    """Propose on the leader. Return the indexes sent to each peer in that step."""
    effects = cluster["n1"].step(*(fx.Propose(i, p) for i, p in enumerate(payloads or (b"x",))))
    if settle:
        cluster.settle()
    return sent(effects)


def sent(effects: list[fx.Effect]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for effect in effects:
        if isinstance(effect, fx.Send) and isinstance(effect.message, msg.AppendRequest):
            indexes = [entry.index for entry in effect.message.entries]
            found.setdefault(effect.peer, []).extend(indexes)
    return found


def after(cluster: Cluster, ms: int) -> dict[str, list[int]]:
    """Advance the clock, tick only the leader, and return the indexes sent to each peer."""
    cluster.now += ms
    leader = cluster["n1"]
    due = leader.raft.next_deadline_ms <= cluster.now
    return sent(leader.step(fx.Tick())) if due else {}


@pytest.mark.parametrize(("size", "eager"), [(3, 1), (4, 2), (5, 2), (6, 3), (7, 3)])
def test_group__has_as_many_eager_voters_as_a_quorum_needs(size: int, eager: int):
    cluster = leading(size)
    served = propose(cluster)
    assert len(served) == eager
    assert tuple(served) == thrift(cluster).eager
    assert cluster["n1"].raft.commit_index == 2


@pytest.mark.parametrize("size", [1, 2])
def test_quorum_needs_all_voters__nothing_is_deferred(size: int):
    cluster = leading(size)
    for _ in range(3):
        assert len(propose(cluster)) == size - 1
        assert thrift(cluster).due_ms == NEVER_MS


def test_first_entry_of_a_term__goes_to_all_voters_and_the_fastest_becomes_eager():
    cluster = Cluster(3, lazy_ms=LAZY_MS)
    cluster.isolate("n2")
    cluster.elect("n1")
    assert thrift(cluster).eager == ("n3",)
    assert lazy_voter(cluster) == "n2"


def test_deferred_entries__are_sent_in_one_request_and_all_committed():
    cluster = leading()
    lazy = lazy_voter(cluster)
    for _ in range(4):
        assert lazy not in propose(cluster)
        cluster.now += 1
    assert cluster["n1"].raft.commit_index == 5
    assert cluster[lazy].raft.last_index == 1
    served = after(cluster, LAZY_MS - 1)
    assert served == {lazy: [2, 3, 4, 5]}
    cluster.settle()
    # The same request carries the commit index.
    assert cluster[lazy].raft.commit_index == cluster[lazy].raft.last_index == 5


def test_each_entry_commits_before_the_next__a_batch_spans_a_limited_number_of_periods():
    cluster = leading()
    eager, lazy = thrift(cluster).eager, lazy_voter(cluster)
    for _ in range(LAZY_PERIODS_MAX * LAZY_MS - 1):
        assert lazy not in propose(cluster)
        assert after(cluster, 1) == {}
    propose(cluster, settle=False)  # An entry in flight for 1 ms does not make its voter slow.
    assert len(after(cluster, 1)[lazy]) == LAZY_PERIODS_MAX * LAZY_MS
    assert thrift(cluster).eager == eager


@pytest.mark.parametrize("stalled", ["leader", "eager voter"])
def test_sync_stalls_in_a_long_batch__the_commit_waits_only_lazy_ms(stalled: str):
    cluster = leading()
    (eager,), lazy = thrift(cluster).eager, lazy_voter(cluster)
    slow = "n1" if stalled == "leader" else eager
    for _ in range(2 * LAZY_MS):
        propose(cluster)
        cluster.now += 1
    cluster[slow].auto_sync = False
    for _ in range(LAZY_MS - 1):  # Further entries do not postpone the batch.
        assert lazy not in propose(cluster)
        assert after(cluster, 1) == {}
    assert lazy in after(cluster, 1)
    cluster.settle()
    assert cluster["n1"].raft.commit_index == cluster["n1"].raft.last_index
    assert thrift(cluster).eager == (eager if stalled == "leader" else lazy,)


def test_otherwise_idle_group__all_voters_are_up_to_date_after_lazy_ms():
    cluster = leading(5)
    propose(cluster)
    leader = cluster["n1"].raft
    assert leader.next_deadline_ms == cluster.now + LAZY_MS
    assert after(cluster, LAZY_MS - 1) == {}
    assert len(after(cluster, 1)) == 2
    cluster.settle()
    assert {node.raft.last_index for node in cluster.nodes.values()} == {2}
    assert leader.next_deadline_ms == leader._leading.heartbeat_due_ms


def test_deferred_entries_reach_lazy_bytes__they_are_sent_before_lazy_ms():
    cluster = leading(lazy_bytes=1_000)
    lazy = lazy_voter(cluster)
    assert lazy not in propose(cluster, b"x" * 800)
    assert propose(cluster, b"x" * 200)[lazy] == [2, 3]
    assert lazy not in propose(cluster)  # The next entry is deferred again.
    assert thrift(cluster).due_ms == cluster.now + LAZY_MS


def test_eager_voter_is_slow__all_voters_are_served_and_a_faster_one_replaces_it():
    cluster = leading()
    (slow,), lazy = thrift(cluster).eager, lazy_voter(cluster)
    cluster[slow].auto_sync = False
    assert list(propose(cluster)) == [slow]
    assert cluster["n1"].raft.commit_index == 1
    assert after(cluster, LAZY_MS) == {lazy: [2]}
    assert set(propose(cluster)) == {slow, lazy}  # The selection was reset.
    assert cluster["n1"].raft.commit_index == 3
    assert thrift(cluster).eager == (lazy,)
    cluster[slow].sync()
    cluster.settle()
    assert thrift(cluster).eager == (lazy,)  # One good response does not undo the change.
    assert list(propose(cluster)) == [lazy]


@pytest.mark.parametrize("fault", ["link", "refusal"])
def test_eager_voter_leaves_the_pipeline__all_voters_are_served_at_once(fault: str):
    cluster = leading()
    (eager,), lazy = thrift(cluster).eager, lazy_voter(cluster)
    propose(cluster)
    if fault == "link":
        effects = cluster["n1"].step(fx.LinkChanged(eager, False), fx.Propose(1, b"y"))
    else:
        refusal = msg.AppendResponse(7, cluster["n1"].raft.term, False, 2, 1, 1)
        cluster["n1"].raft._leading.peers[eager].match = 1  # Make the rejection count as current.
        effects = cluster["n1"].step(fx.Receive(eager, refusal), fx.Propose(1, b"y"))
    assert sent(effects)[lazy] == [2, 3]
    cluster.settle()
    assert cluster["n1"].raft.commit_index == 3


def test_lazy_voter_has_a_backlog__it_is_sent_without_further_delay():
    cluster = leading(max_inflight=1, max_append_bytes=1)
    lazy = lazy_voter(cluster)
    propose(cluster, b"a", b"b", b"c")
    assert cluster[lazy].raft.last_index == 1
    assert after(cluster, LAZY_MS) == {lazy: [2]}
    cluster.settle()
    assert cluster[lazy].raft.last_index == 4


def test_learner__gets_entries_immediately():
    cluster = leading(3, promote_learners=False)
    cluster.join("n4")
    cluster.change("n1", "n4")
    cluster.settle()
    for _ in range(10):
        assert "n4" in propose(cluster)
    assert cluster["n4"].raft.last_index == cluster["n1"].raft.last_index


def test_members_change__the_lazy_voter_is_served_at_once_and_may_become_eager():
    cluster = leading(4)
    lazy = lazy_voter(cluster)
    propose(cluster)
    assert cluster[lazy].raft.last_index == 1
    cluster.change("n1", thrift(cluster).eager[0], remove=True)
    cluster.settle()
    assert cluster[lazy].raft.last_index == cluster["n1"].raft.last_index == 3
    assert len(thrift(cluster).eager) == 1


def test_leader_transfer__sends_the_deferred_entries():
    cluster = leading()
    lazy = lazy_voter(cluster)
    propose(cluster)
    assert cluster[lazy].raft.last_index == 1
    effects = cluster["n1"].step(fx.Transfer(lazy))
    assert sent(effects) == {lazy: [2]}
    cluster.settle()
    assert cluster[lazy].raft.role == "leader"


def test_reselect_interval_passes__the_fastest_voter_becomes_eager():
    cluster = leading()
    (eager,), lazy = thrift(cluster).eager, lazy_voter(cluster)
    assert list(propose(cluster)) == [eager]
    cluster.run(RESELECT_MS)
    assert set(propose(cluster, settle=False)) == {eager, lazy}
    cluster.wire.sort(key=lambda message: message[1] != lazy)  # The lazy voter is now faster.
    cluster.settle()
    assert thrift(cluster).eager == (lazy,)


def test_idle_group__quiesces_once_all_voters_are_up_to_date():
    cluster = leading(quiesce_after=2)
    propose(cluster)
    cluster.run(300)
    for node in cluster.nodes.values():
        assert node.raft.quiescent
        assert node.raft.next_deadline_ms == NEVER_MS
        assert node.raft.commit_index == 2


def leader_dies_behind_a_lazy_one(size: int = 3) -> tuple[Cluster, list[str]]:
    """Kill the leader while the lazy voters lack a committed entry. Also return the eager ones."""
    cluster = leading(size)
    eager = list(thrift(cluster).eager)
    propose(cluster)
    assert cluster["n1"].raft.commit_index == 2
    cluster.isolate("n1")
    cluster["n1"].up = False
    for name, node in cluster.nodes.items():
        if name != "n1":
            node.step(fx.LinkChanged("n1", False))
    return cluster, eager


def test_lazy_voter_requests_a_pre_vote__the_up_to_date_voter_campaigns_at_once():
    cluster, (eager,) = leader_dies_behind_a_lazy_one()
    (lazy,) = (name for name in cluster.nodes if name not in ("n1", eager))
    cluster.now = cluster[lazy].raft.next_deadline_ms
    cluster[lazy].step(fx.Tick())
    cluster.settle()
    assert cluster[eager].raft.role == "leader"
    assert cluster[eager].machine == [b"x"]
    assert cluster[lazy].raft.counters["started"] == 0


@pytest.mark.parametrize("size", [3, 5])
def test_leader_dies__failover_is_as_fast_as_without_thrift(size: int):
    cluster, eager = leader_dies_behind_a_lazy_one(size)
    died_ms = cluster.now
    for _ in range(200):
        cluster.tick(1)
        cluster.settle()
        if any(node.up and node.raft.role == "leader" for node in cluster.nodes.values()):
            break
    found = cluster.leader()
    assert found is not None
    assert found.name in eager
    assert cluster.now - died_ms <= 101  # link_lost_max_ms, and one round


def test_pre_vote_from_a_lagging_voter__causes_no_campaign_while_the_leader_lives():
    cluster = leading()
    (eager,), lazy = thrift(cluster).eager, lazy_voter(cluster)
    propose(cluster)
    cluster[lazy].step(fx.LinkChanged("n1", False))
    cluster.now = cluster[lazy].raft.next_deadline_ms
    cluster[lazy].step(fx.Tick())
    cluster.settle()
    assert cluster[eager].raft.role == "follower"
    assert cluster[eager].raft.counters["pre_votes"] == 0
    assert cluster["n1"].raft.role == "leader"


@pytest.mark.parametrize("trigger", ["time", "size", "heartbeat", "removal"])
def test_small_entries_in_quick_succession__a_follower_applies_them_in_a_batch(trigger: str):
    cluster = leading()
    raft = cluster["n2"].raft

    def applied_by(event: fx.Event) -> list[int]:
        batches = [each for each in raft.step([event], cluster.now) if type(each) is fx.Apply]
        return [entry.index for batch in batches for entry in batch.entries]

    def append(payload: bytes = b"x", kind: int = msg.COMMAND) -> list[int]:
        last, term = raft.last_index, raft.term
        entries = (msg.Entry(last + 1, term, kind, 0, payload),)
        request = msg.AppendRequest(raft.group, term, last, term, last + 1, entries)
        return applied_by(fx.Receive("n1", request))

    cluster.now += LAZY_MS
    assert [append(), append(), append()] == [[2], [], []]
    if trigger == "time":
        cluster.now += LAZY_MS
        assert append() == [3, 4, 5]
    elif trigger == "size":
        assert append(bytes(DEFERRED_APPLY_BYTES_MAX)) == [3, 4, 5]
    elif trigger == "heartbeat":
        assert applied_by(fx.Receive("n1", msg.Heartbeat(raft.group, raft.term, 4))) == [3, 4]
    else:
        others = membership.without(raft.membership.configuration, "n2")
        assert append(membership.encode(others), msg.CONFIGURATION) == [3, 4, 5]

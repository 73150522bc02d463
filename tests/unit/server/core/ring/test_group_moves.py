"""The steps that take a Raft group from any configuration to its desired members."""

from collections.abc import Iterator
from itertools import chain, combinations, product

from dss.server.core.raft.messages import Configuration, Member
from dss.server.core.ring.moves import ADD, REMOVE, TRANSFER, Step, next_step

NAMES = "abcd"


def disk(name: str) -> Member:
    """Return node `name` with its current disk."""
    return Member(name, "new")


def lost(name: str) -> Member:
    return Member(name, "old")


def configurations() -> Iterator[Configuration]:
    """Yield configurations of four nodes: absent, with their disk or a lost one, or a learner."""
    for kinds in product((None, disk, lost), repeat=len(NAMES)):
        listed = [kind(name) for name, kind in zip(NAMES, kinds, strict=True) if kind is not None]
        yield Configuration(tuple(listed))
        for learner in listed:
            yield Configuration(tuple(m for m in listed if m != learner), (learner,))


def healthy(configuration: Configuration) -> list[str]:
    return [member.node_id for member in configuration.voters if member.incarnation == "new"]


def after(step: Step | None, current: Configuration, desired: tuple[Member, ...]) -> Configuration:
    """Return the configuration after `step`. If there is no step, the learner is promoted."""
    voters, learners = current.voters, current.learners
    if step is None:
        assert learners, "no progress"
        assert learners[0].incarnation == "new", "it waits for a disk that is lost"
        return Configuration(voters + learners)
    if step.kind == ADD:
        assert not learners, "two learners"
        assert step.member in desired
        return Configuration(voters, (step.member,))
    assert step.kind == REMOVE
    return Configuration(
        tuple(m for m in voters if m != step.member), tuple(m for m in learners if m != step.member)
    )


def all_reachable(member: Member) -> bool:
    return True


def walk(current: Configuration, desired: tuple[Member, ...], leader: str) -> int:
    """Apply steps until the group is settled, and return their number."""
    least = min(len(healthy(current)), len(desired))
    for number in range(20):
        step = next_step(desired, current, leader, all_reachable)
        is_settled = not current.learners and set(current.voters) == set(desired)
        assert (step is None) >= is_settled
        if is_settled:
            return number
        if step is not None and step.kind == TRANSFER:
            assert step.member.node_id == leader
            successors = [member.node_id for member in desired if member in current.voters]
            assert successors, "no voter can take over as leader"
            leader = successors[0]
            continue
        assert step is None or step.kind == ADD or step.member.node_id != leader
        current = after(step, current, desired)
        assert len(healthy(current)) >= least, "the move reduced the replica count"
    raise AssertionError(f"{current} never becomes {desired}")


def test_from_any_members_to_any_others__converges_and_never_loses_a_replica() -> None:
    rows = chain.from_iterable(combinations(map(disk, NAMES), size) for size in (1, 2, 3))
    longest = walks = 0
    for desired, current in product(list(rows), configurations()):
        for leader in healthy(current):
            longest = max(longest, walk(current, desired, leader))
            walks += 1
    assert walks > 4_000
    assert longest > 6, "three additions, a transfer, three removals"


def test_lost_disk__the_old_member_is_removed_before_any_is_added() -> None:
    desired = (disk("a"), disk("b"), disk("d"))
    current = Configuration((disk("a"), lost("b"), disk("c")))
    assert next_step(desired, current, "a", all_reachable) == (REMOVE, lost("b"))


def test_learner_that_is_no_longer_desired__is_removed_and_blocks_no_other() -> None:
    current = Configuration((disk("a"), disk("b")), (disk("c"),))
    assert next_step((disk("a"), disk("b"), disk("d")), current, "a", all_reachable) == (
        REMOVE,
        disk("c"),
    )
    assert next_step((disk("a"), disk("b"), disk("c")), current, "a", all_reachable) is None


def test_new_member_is_unreachable__the_next_one_is_added_first() -> None:
    desired = (disk("b"), disk("c"), disk("a"))

    def is_reachable(member: Member) -> bool:
        return member.node_id != "b"

    current = Configuration((disk("a"), disk("d")))
    assert next_step(desired, current, "a", is_reachable) == (ADD, disk("c"))
    current = Configuration((disk("a"), disk("d")), (disk("b"),))  # It crashed while catching up.
    assert next_step(desired, current, "a", is_reachable) == (REMOVE, disk("b"))
    current = Configuration((disk("a"), disk("c"), disk("d")))
    assert next_step(desired, current, "a", is_reachable) == (ADD, disk("b")), (
        "no voter is removed yet"
    )
    current = Configuration((disk("a"), disk("c"), disk("d")), (disk("b"),))
    assert next_step(desired, current, "a", is_reachable) is None

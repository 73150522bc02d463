"""Tracks a Raft group's membership. A configuration takes effect as soon as it is appended.

A configuration also holds the group's feature level (the version of its state machine's behaviour).
A LEVEL entry, which raises the feature level, therefore counts as a new configuration with the same
members. The state machine itself switches only when it applies that entry. Earlier configurations
are kept because a log truncation can make one of them current again.

A member is identified by its node id and its incarnation, the random id of its data directory. If
the configuration lists a node's id with a different incarnation, the node has lost its disk. Such a
node is not a member: it neither campaigns nor counts towards a quorum.

Source: Raft thesis §4.1, and §4.2.1 for learners.
"""

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from dss.server.core.raft.messages import CONFIGURATION, LEVEL, Configuration, Entry, Member

_decoder = msgspec.msgpack.Decoder(Configuration)
_level_decoder = msgspec.msgpack.Decoder(tuple[int])
_encoder = msgspec.msgpack.Encoder()


class Membership:
    """The current configuration of a group, with lookups derived from it.

    Attributes:
        voters: the voters by node id, in id order.
        learners: the learners by node id, in id order.
        members: the voters and the learners.
        is_member: True if this node, with its current data directory, is a member.
        is_voter: True if this node, with its current data directory, is a voter.
        index: the index of the latest configuration entry, or 0 if the configuration comes from the
            bootstrap record or a snapshot.
    """

    __slots__ = (
        "_history",
        "_me",
        "configuration",
        "index",
        "is_member",
        "is_voter",
        "learners",
        "members",
        "quorum",
        "voters",
    )

    def __init__(self, configuration: Configuration, entries: Sequence[Entry], me: Member) -> None:
        """Start from `configuration`, and apply the configuration changes in `entries`.

        `me` identifies this node by its node id and its data directory's id (`incarnation`). An
        empty `incarnation` matches any data directory.
        """
        self._me = me
        self._history = [(0, configuration)]
        self.append(entries)
        self._activate_latest()

    def _activate_latest(self) -> None:
        self.index, configuration = self._history[-1]
        self.configuration = configuration
        self.voters = {member.node_id: member for member in configuration.voters}
        self.learners = {member.node_id: member for member in configuration.learners}
        self.members = self.voters | self.learners
        self.quorum = len(self.voters) // 2 + 1
        me = self.members.get(self._me.node_id)
        self.is_member = me is not None and self._me.incarnation in ("", me.incarnation)
        self.is_voter = self.is_member and self._me.node_id in self.voters

    def append(self, entries: Sequence[Entry]) -> bool:
        """Process newly appended entries. Return True if any of them changes the configuration."""
        changed = False
        for entry in entries:
            if entry.kind in (CONFIGURATION, LEVEL):
                self._history.append((entry.index, apply_change(self._history[-1][1], entry)))
                changed = True
        if changed:
            self._activate_latest()
        return changed

    def truncate_from(self, index: int) -> bool:
        """Undo configuration changes at log `index` and later. Return True if there were any."""
        history = self._history
        if history[-1][0] < index:
            return False
        while history[-1][0] >= index:
            history.pop()
        self._activate_latest()
        return True

    def compact(self, index: int) -> None:
        """Forget the configurations older than the one in effect at the committed log `index`."""
        history = self._history
        while len(history) > 1 and history[1][0] <= index:
            del history[0]

    def reset(self, index: int, configuration: Configuration) -> None:
        """Replace all known member configurations with that of a snapshot installed at `index`."""
        self._history = [(0, effective_configuration(self.configuration, index, configuration))]
        self._activate_latest()


def encode(configuration: Configuration) -> bytes:
    """Encode `configuration` as the payload of a CONFIGURATION entry."""
    return _encoder.encode(configuration)


def decode(payload: bytes) -> Configuration:
    return _decoder.decode(payload)


def encode_level(level: int) -> bytes:
    """Encode a feature level (state machine version) as the payload of a log entry.

    The payload is an array, so that fields can be added later.
    """
    return _encoder.encode((level,))


def apply_change(configuration: Configuration, entry: Entry) -> Configuration:
    """Return `configuration` updated by an entry that sets the members or the feature level.

    The feature level is the version of the state machine's behaviour.
    """
    if entry.kind == CONFIGURATION:
        return effective_configuration(configuration, entry.index, decode(entry.payload))
    return replace(configuration, feature_level=level_in(entry))


def effective_configuration(
    before: Configuration, index: int, found: Configuration
) -> Configuration:
    """Return the membership to use after reading the configuration `found` at log `index`.

    That is normally `found`, which replaces `before`. The exception is a node that was removed from
    the Raft group, was added again, and is now replaying the log. Entries from before its removal
    (`before.left_at`) may list it as a voter, but it must not act as one while its log is
    incomplete. From those entries it therefore takes only the feature level (state machine
    version), and keeps the members of `before`.
    """
    if index <= before.left_at:
        return replace(before, feature_level=found.feature_level)
    return found


def level_in(entry: Entry) -> int:
    """Return the feature level (state machine version) that a LEVEL log entry switches to."""
    (level,) = _level_decoder.decode(entry.payload)
    return level


def with_learner(configuration: Configuration, member: Member) -> Configuration:
    return replace(configuration, learners=_sorted([*configuration.learners, member]))


def promoted(configuration: Configuration, node_id: str) -> Configuration:
    """Return `configuration` with the learner `node_id` promoted to voter."""
    (member,) = (m for m in configuration.learners if m.node_id == node_id)
    return replace(
        configuration,
        voters=_sorted([*configuration.voters, member]),
        learners=_without(configuration.learners, node_id),
    )


def without(configuration: Configuration, node_id: str) -> Configuration:
    return replace(
        configuration,
        voters=_without(configuration.voters, node_id),
        learners=_without(configuration.learners, node_id),
    )


def _without(members: Iterable[Member], node_id: str) -> tuple[Member, ...]:
    return tuple(member for member in members if member.node_id != node_id)


def _sorted(members: Iterable[Member]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.node_id))

"""What a surviving node reports about its data directory. A report is one line of JSON."""

from typing import Final, Literal

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import MIB
from dss.server.core.metadata.commands import QueueEntry, State
from dss.server.core.raft.messages import Member

REPORTS_BYTES_MAX: Final = 512 * MIB
"""Enough for three replicas of the most partitions, each with the most queues."""


class QueueCopy(msgspec.Struct, frozen=True, array_like=True):
    """A queue in one partition. A partition knows all of its definition except the layout."""

    entry: QueueEntry
    is_home: bool
    sent: int


class Copy(msgspec.Struct, frozen=True, omit_defaults=True):
    """A replica of a Raft group, after its whole log has been applied."""

    end: tuple[int, int]
    """The term and index of the last entry."""
    voters: tuple[Member, ...]
    metadata: State | None = None
    queues: tuple[QueueCopy, ...] = ()
    messages: int = 0
    last_token: int = 0


class Report(msgspec.Struct, frozen=True, kw_only=True):
    release: str
    cluster_id: str
    node_id: str
    role: Literal["lock", "queue"]
    incarnation: str
    nonce: str
    """Random, so that two recoveries from copies of the same directories have different ids."""
    installation: str
    recoveries: tuple[str, ...]
    starts: tuple[int, ...]
    peers: dict[str, tuple[str, int]]
    tokens: dict[int, int]
    """The highest fencing token of each group that the node has heard of."""
    is_reverted: bool
    is_superseded: bool
    nodes: dict[str, str]
    """The role of each configured lock and queue node."""
    partitions: int
    replication_factor: int
    copies: dict[int, Copy]

    @property
    def member(self) -> Member:
        return Member(self.node_id, self.incarnation)


def decode_reports(data: bytes) -> list[Report]:
    try:
        if len(data) > REPORTS_BYTES_MAX:
            raise ValueError(f"more than {REPORTS_BYTES_MAX // MIB} MiB")
        return msgspec.json.Decoder(Report).decode_lines(data.decode("utf-8-sig"))
    except UnicodeDecodeError:
        raise Invalid("the survivors' reports are not UTF-8 text: save them as UTF-8") from None
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Invalid(
            f"the survivors' reports cannot be read ({error}). Expected only the lines that "
            "dss recover --node --report has printed"
        ) from None

"""The base class for monitors that run in the background for the lifetime of a node."""

from typing import TYPE_CHECKING

from dss.base.tasks import BackgroundService

if TYPE_CHECKING:
    from dss.server.consensus.host import Host


class Monitor(BackgroundService):
    """A background service that watches the node's Raft groups or peers.

    By default it does not affect readiness. See
    docs/internals/decisions.md#readiness-without-a-leader.
    """

    def __init__(self, host: Host) -> None:
        super().__init__()
        self._host = host

"""Adds the lock nodes to their Raft groups again after `dss recover`, as soon as they connect."""

import asyncio
import logging
from typing import Final

from dss.base.errors import DssError
from dss.base.ids import META_GROUP
from dss.base.tasks import BackgroundService, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.consensus.host import Host
from dss.server.consensus.members import RaftMembers
from dss.server.core.metadata.commands import VACANT

log = logging.getLogger("dss.raft")

INTERVAL_S: Final = 1.0


class Readmission(BackgroundService):
    def __init__(self, host: Host, members: RaftMembers) -> None:
        super().__init__()
        self._host, self._members = host, members

    @supervised
    async def _run(self) -> None:
        while True:
            await asyncio.sleep(aligned_delay_s(INTERVAL_S))
            if not self._host.is_leader(META_GROUP):
                continue
            for member in list(self._host.machine(META_GROUP).members.values()):
                is_vacant = (member.role, member.incarnation) == ("lock", VACANT)
                if is_vacant and self._host.links.peer(member.node_id) is not None:
                    try:
                        # Another survivor may have had the newest copy of the locks.
                        await self._members.readmit(self._host.node_id)
                        await self._members.readmit(member.node_id)
                    except DssError as error:
                        log.info("%s cannot rejoin yet: %s", member.node_id, error.message)

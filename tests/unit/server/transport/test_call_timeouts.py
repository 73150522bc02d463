"""A congested link prolongs the timeout of a call, but not forever."""

import asyncio
from types import SimpleNamespace

import pytest

from dss.base.errors import Indeterminate
from dss.server.common.slow_links import PEER_TRANSFER_MS_MAX
from dss.server.transport.calls import PendingCalls
from dss.server.transport.rpc import stall_timeout
from helpers.instant_timers import instant


@instant
async def test_other_traffic_keeps_moving__an_unanswered_call_still_times_out():
    link = SimpleNamespace(stalled_s=lambda node: 0.1)

    async def wait_forever():
        async with stall_timeout(link, "peer", 1):
            await asyncio.Event().wait()

    _, call = PendingCalls(asyncio.get_running_loop(), link.stalled_s).open("peer", "any", 1_000)
    waiting = asyncio.create_task(wait_forever())
    assert not (await asyncio.wait((call, waiting), timeout=PEER_TRANSFER_MS_MAX / 1_000))[0]
    await asyncio.sleep(3)
    for future, error in ((call, Indeterminate), (waiting, TimeoutError)):
        with pytest.raises(error):
            future.result()

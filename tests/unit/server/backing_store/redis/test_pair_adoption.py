"""The check before an adoption changes no role in another installation's pair."""

import asyncio

import pytest
from pair_servers import Lab, Record, pair_lab, retry

from dss.base.errors import Conflict
from dss.server.backing_store import challenge, open_store
from dss.server.backing_store.challenge import check_stopped
from dss.server.core.metadata.commands import InstallationId
from helpers.waiting import run, until

pytestmark = pytest.mark.slow


def test_pair__is_refused_unless_its_owner_is_known_to_have_stopped(tmp_path, monkeypatch):
    async def scenario(lab, drill):
        [live] = lab.stores
        holders = drill.mark_holders()
        await lab.write("session")
        primary, standby = await lab.replicated()
        roles = lab.roles

        monkeypatch.setattr(challenge, "WAIT_S", 60)
        check = asyncio.create_task(check_stopped(holders, "aaaa"))
        while not check.done():
            assert await lab.read("session") == b"v"
        with pytest.raises(Conflict, match="is running"):
            await check
        assert (lab.roles.primary, live.tenancy.losses) == (roles.primary, 0)

        await lab.replicated()
        await lab.stores.pop().stop()
        monkeypatch.setattr(challenge, "WAIT_S", 0.5)
        with pytest.raises(Conflict, match="cannot check"):  # The primary may be serving others.
            await check_stopped([holders[lab.servers.index(standby)]], "aaaa")
        assert await check_stopped(holders, "aaaa")

        for server in lab.servers:
            server.kill()
        standby.start()
        await retry(holders[lab.servers.index(standby)].read)
        with pytest.raises(Conflict, match="cannot check"):
            await check_stopped(holders, "aaaa")
        primary.start()
        await retry(holders[lab.servers.index(primary)].read)
        assert await check_stopped(holders, "aaaa")

    async def main():
        async with pair_lab(tmp_path, nodes=1) as lab:
            lab.stores[0].tenancy.set_own(InstallationId("aaaa"))
            other = Lab(tmp_path)
            drill = open_store(lab.url, "test", Record(other))
            drill.tenancy.set_own(InstallationId("bbbb", is_restored=True))
            await until(lambda: lab.roles.primary)
            await retry(lambda: lab.stores[0].slot_owner(0))
            await lab.replicated()
            await drill.start()
            try:
                await scenario(lab, drill)
            finally:
                await drill.stop()
            assert not other.roles.term

    run(main(), 180)

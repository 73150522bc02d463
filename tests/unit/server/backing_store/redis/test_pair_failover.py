"""The Redis pair against real servers that crash, hang and lose their disks."""

import asyncio
import shutil
import signal
from unittest.mock import AsyncMock

import pytest
import redis
from pair_servers import PAIRED, SINGLE, pair_lab, retry

from dss.base.errors import Conflict, Invalid
from dss.server.backing_store.ports import StoreUnavailable, StoreUnknown
from dss.server.backing_store.redis.info import brief_info
from dss.server.backing_store.redis.pair import probe
from dss.server.backing_store.redis.pair.history import History
from dss.server.core.metadata.commands import Origin
from helpers.processes.free_ports import free_port
from helpers.processes.openssl_ca import OpensslCa
from helpers.waiting import run, until

slow = pytest.mark.slow


@pytest.mark.slow
@pytest.mark.smoke
def test_primary_and_its_disk_lost__no_write_is_lost_and_no_key_revived(tmp_path):
    async def main():
        async with pair_lab(tmp_path) as lab:
            await lab.write("deleted")
            primary, standby = await lab.replicated()
            assert standby.client.info()["slave_priority"] == 1
            await lab.write("kept")
            await lab.write("deleted", None)
            primary.kill(lose_disk=True)
            assert (await lab.read("kept"), await lab.read("deleted")) == (b"v", None)
            await until(lambda: lab.status().state == "alone")
            assert f"{primary.name} is unreachable" in lab.status().advice
            assert lab.stores[0].losses_detected == 0

    run(main())


@pytest.mark.smoke(first_only=True)
@slow
@pytest.mark.parametrize("fault", ["restart", "restart_empty", "hang"])
@pytest.mark.parametrize("victim", [0, 1], ids=["primary", "standby"])
def test_one_server_fails_under_writes__all_are_kept_and_the_pair_heals(tmp_path, victim, fault):
    async def main():
        async with pair_lab(tmp_path) as lab:
            keys = []

            async def write_on():
                while True:
                    await lab.write(key := f"k{len(keys)}")
                    keys.append(key)
                    await asyncio.sleep(0.005)

            writer = asyncio.create_task(write_on())
            server = (await lab.replicated())[victim]
            before = len(keys)
            if fault == "hang":
                server.process.send_signal(signal.SIGSTOP)
            else:
                server.kill(lose_disk=fault == "restart_empty")
                server.start()
            await until(lambda: len(keys) > before + 20)
            server.process.send_signal(signal.SIGCONT)
            primary, _ = await lab.replicated()
            writer.cancel()
            primary.kill(lose_disk=True)
            assert {await lab.read(key) for key in keys} == {b"v"}
            assert lab.stores[0].losses_detected == 0

    run(main())


@slow
@pytest.mark.parametrize("is_late", [False, True], ids=["both start", "the standby is late"])
@pytest.mark.parametrize("has_history", [True, False], ids=["current", "data of 0.2.0"])
def test_primary_restarts_from_an_older_disk__the_standbys_writes_are_kept(
    tmp_path, monkeypatch, is_late, has_history
):
    async def main():
        async with pair_lab(tmp_path, nodes=1) as lab:
            await lab.write("deleted")
            primary, standby = await lab.replicated()
            if not has_history:
                monkeypatch.setattr(History, "maintain", AsyncMock())
                await lab.write("other")
                assert primary.client.delete("dss:{test}:history")
            older = shutil.copytree(primary.folder, tmp_path / "older")
            await lab.write("deleted", None)
            await lab.write("kept")
            await lab.stores.pop().stop()
            standby.kill()
            primary.kill(lose_disk=True)
            older.rename(primary.folder)
            primary.start()
            await lab.add_node()
            lab.version = 0
            if is_late:
                await lab.write("diverged")
            standby.start()
            if is_late:
                await until(lambda: f"{standby.name} has data that" in lab.status().advice)
                primary.kill()
                await lab.stores.pop().stop()
                store, lab.version = await lab.add_node(), 0
                await until(lambda: f"promote {standby.name} --force" in lab.status().advice)
                await store.pair.promote(standby.name, force=True)
                primary.start()
            await lab.write("new")
            assert await lab.replicated() == (standby, primary)
            assert (await lab.read("kept"), await lab.read("deleted")) == (b"v", None)

    run(main())


@slow
def test_standby_has_another_programs_data__it_is_overwritten_only_on_request(tmp_path):
    async def main():
        async with pair_lab(tmp_path) as lab:
            primary, standby = await lab.replicated()
            standby.kill(lose_disk=True)
            standby.start(SINGLE)
            await until(lambda: "must be restarted" in lab.status().advice)
            standby.client.set("theirs", 1)
            standby.client.config_set("min-replicas-to-write", 1)
            await until(lambda: f"{standby.name} has data that" in lab.status().advice)
            await lab.stores[0].pair.promote(primary.name, force=False)
            assert standby.client.exists("theirs")
            await lab.stores[0].pair.promote(primary.name, force=True)
            assert await lab.replicated() == (primary, standby)

    run(main())


@slow
@pytest.mark.parametrize("victim", [0, 1], ids=["primary", "standby"])
@pytest.mark.parametrize("setting", [("maxmemory", "1"), ("replica-serve-stale-data", "no")])
def test_servers_are_full_or_refuse_stale_reads__the_roles_still_change(tmp_path, victim, setting):
    async def main():
        async with pair_lab(tmp_path) as lab:
            await lab.write("k")
            servers = await lab.replicated()
            for server in servers:
                server.client.config_set(*setting)
            servers[victim].kill()
            assert await lab.read("k") == b"v"
            servers[victim].start((*PAIRED, f"--{setting[0]}", setting[1]))
            primary, standby = await lab.replicated()
            timeline = standby.client.lindex("dss:{test}:history", -1)
            assert timeline.decode() == f"{primary.client.info()['run_id']}:"

    run(main())


@slow
@pytest.mark.parametrize(("mistake", "repair"), [("<pw", ">pw"), ("-replicaof", "+replicaof")])
def test_credential_would_fail_at_a_failover__it_is_reported_until_it_is_repaired(
    tmp_path, monkeypatch, mistake, repair
):
    monkeypatch.setattr("dss.server.backing_store.redis.pair.probe.ACCESS_CHECK_S", 0.1)

    async def main():
        async with pair_lab(tmp_path) as lab:
            _, standby = await lab.replicated()
            assert not lab.status().failover_blocked
            standby.client.execute_command("ACL", "SETUSER", "default", mistake)
            await until(lambda: lab.status().failover_blocked)
            assert f"{standby.name} refuses" in lab.status().advice
            standby.client.execute_command("ACL", "SETUSER", "default", repair)
            await until(lambda: not lab.status().failover_blocked)

    run(main())


@slow
def test_no_quorum__a_healthy_pair_serves_but_an_unconfirmed_primary_does_not(tmp_path):
    async def main():
        async with pair_lab(tmp_path) as lab:
            _, standby = await lab.replicated()
            lab.has_quorum = False
            await lab.write("k")
            standby.process.send_signal(signal.SIGSTOP)
            with pytest.raises(StoreUnknown):
                await lab.write_once("other")
            with pytest.raises(StoreUnavailable):
                await lab.stores[0].read(0, "k")
            await until(lambda: "the roles cannot change: no quorum" in lab.status().advice)
            lab.has_quorum = True
            assert await lab.read("k") == b"v"

    run(main())


@slow
def test_sole_primary_loses_its_disk__the_store_waits_for_a_forced_promotion(tmp_path):
    async def main():
        async with pair_lab(tmp_path) as lab:
            await lab.write("old")
            primary, standby = await lab.replicated()
            standby.kill()
            await lab.write("new")
            primary.kill(lose_disk=True)
            primary.start()
            standby.start()
            await until(lambda: [one.role for one in lab.status().servers] == ["idle", "idle"])
            await until(lambda: f"dss store promote {standby.name} --force" in lab.status().advice)
            with pytest.raises(StoreUnavailable):
                await lab.stores[0].read(0, "old")
            with pytest.raises(Conflict, match="use --force"):
                await lab.stores[0].pair.promote(standby.name, force=False)
            await lab.stores[0].pair.promote(standby.name, force=True)
            assert (await lab.read("old"), await lab.read("new")) == (b"v", None)
            assert lab.stores[0].losses_detected >= 1

    run(main())


@slow
def test_switchover_then_both_restart_then_the_record_is_reset__the_data_stays(tmp_path):
    async def main():
        async with pair_lab(tmp_path) as lab:
            _, standby = await lab.replicated()
            with pytest.raises(Invalid, match=standby.name):
                await lab.stores[0].pair.promote("other", force=True)
            await lab.stores[0].pair.promote(standby.name, force=False)
            await lab.write("k")
            for server in lab.servers:
                server.kill()
                server.start()
            assert await lab.read("k") == b"v"
            assert lab.roles.primary == standby.name
            await lab.replicated()
            lab.meta.reset_for_restore(Origin("backup", 0))
            await lab.replicated()
            assert await lab.read("k") == b"v"

    run(main())


@slow
def test_keeper_stalls_before_it_drops_the_standby__its_late_commands_are_refused(tmp_path, caplog):
    async def main():
        async with pair_lab(tmp_path, nodes=1) as lab:
            primary, standby = await lab.replicated()
            lab.records[0].runs.clear()
            standby.kill()
            await until(lambda: not lab.roles.standby)
            standby.start()
            await lab.add_node()
            await lab.replicated()
            lab.has_quorum = False  # so that no new step changes the setting
            caplog.clear()
            lab.records[0].runs.set()
            await until(lambda: "cannot change the roles" in caplog.text)
            assert primary.client.config_get("min-replicas-to-write").popitem()[1] == "1"

    run(main())


@slow
def test_single_redis__joins_the_pair_with_its_data_and_can_leave_again(tmp_path):
    async def main():
        async with pair_lab(tmp_path, settings=(SINGLE, PAIRED)) as lab:
            first, second = lab.servers
            await lab.write("k")
            await until(lambda: lab.status().state == "single")
            assert "restarted with `min-replicas-to-write 1`" in lab.status().advice
            with pytest.raises(Conflict, match="accepts writes"):
                await lab.stores[0].pair.promote(second.name, force=True)
            first.kill()
            first.start()
            await lab.replicated()
            assert second.client.exists("dss:{test}:line:k")
            await lab.stores[0].pair.promote(first.name, force=False)
            second.kill()
            await lab.write("later")
            single = await lab.add_node(f"redis://:pw@{first.name}/0")
            await retry(lambda: single.acquire_slots("next", 1, [0]))
            assert (await single.read(0, "k")).value == b"v"

    run(main())


@slow
def test_primary_returns_empty_without_the_settings__it_is_not_used(tmp_path):
    async def main():
        async with pair_lab(tmp_path) as lab:
            await lab.write("k")
            primary, standby = await lab.replicated()
            primary.kill(lose_disk=True)
            primary.start(SINGLE)
            assert await lab.read("k") == b"v"
            await until(lambda: f"{primary.name} must be restarted" in lab.status().advice)
            with pytest.raises(redis.exceptions.NoPermissionError):
                standby.client.execute_command("PSYNC", "?", -1)
            assert primary.client.dbsize() == 0

    run(main())


@slow
def test_snapshot_fails_and_settings_change_at_run_time__writes_stay_durable(tmp_path):
    async def main():
        async with pair_lab(tmp_path) as lab:
            primary, standby = await lab.replicated()
            primary.client.config_set("save", "3600 1")
            (primary.folder / "dump.rdb").unlink(missing_ok=True)
            (primary.folder / "dump.rdb/x").mkdir(parents=True)
            primary.client.bgsave()
            await until(lambda: primary.client.info()["rdb_last_bgsave_status"] == "err")
            await lab.write("k")
            standby.client.config_set("maxmemory", "100mb")
            await until(lambda: "same maxmemory" in lab.status().advice)
            primary.client.config_set("appendonly", "no")
            await until(lambda: lab.roles.primary == standby.name)
            await until(lambda: "`appendonly yes`" in lab.status().advice)
            assert await lab.read("k") == b"v"

    run(main())


@slow
def test_existing_server_is_second_in_the_url__nothing_invites_its_erasure(tmp_path):
    async def main():
        async with pair_lab(tmp_path, nodes=0, settings=(PAIRED, SINGLE)) as lab:
            empty, existing = lab.servers
            single = await lab.add_node(f"redis://:pw@{existing.name}/0")
            await retry(lambda: single.acquire_slots("me", 1, [0]))
            store = await lab.add_node()
            await until(lambda: "put it first" in store.pair.status().advice)
            assert "--force" not in store.pair.status().advice
            empty.client.config_set("min-replicas-to-write", 0)
            await until(lambda: store.pair.status().servers[0].role == "unconfigured")
            with pytest.raises(StoreUnavailable):
                await store.acquire_slots("me", 1, [0])

    run(main())


@slow
def test_hosts_renamed_in_the_url__the_roles_stay_and_failover_works(tmp_path):
    async def main():
        async with pair_lab(tmp_path, nodes=1) as lab:
            primary, _ = await lab.replicated()
            await lab.write("k")
            await lab.add_node(lab.url.replace("127.0.0.1", "localhost"))
            await until(lambda: lab.roles.primary.startswith("localhost"))
            assert lab.roles.primary == f"localhost:{primary.port}"
            primary.kill(lose_disk=True)
            assert await lab.read("k") == b"v"

    run(main())


@slow
def test_both_disks_lost_while_no_node_runs__the_loss_is_reported(tmp_path):
    async def main():
        async with pair_lab(tmp_path, nodes=1) as lab:
            await lab.replicated()
            await lab.stores.pop().stop()
            for server in lab.servers:
                server.kill(lose_disk=True)
                server.start()
            store = await lab.add_node()
            await lab.replicated()
            assert store.losses_detected == 1

    run(main())


@slow
def test_tls_with_a_large_resynchronization__the_standby_gets_everything(tmp_path):
    ca, ports = OpensslCa(tmp_path / "ca"), [free_port(), free_port()]
    certificate, key = ca.issue("redis", "IP:127.0.0.1")
    tls = ("--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", ca.bundle,
           "--tls-auth-clients", "no", "--rdbcompression", "no", "--tls-port")  # fmt: skip
    settings = [(*PAIRED, *tls, str(port)) for port in ports]
    value = bytes(500_000)

    async def main():
        async with pair_lab(tmp_path, nodes=0, settings=settings) as lab:
            for server, port in zip(lab.servers, ports, strict=True):
                server.name = f"127.0.0.1:{port}"
            hosts = ",".join(server.name for server in lab.servers)
            await lab.add_node(f"rediss+pair://:pw@{hosts}/0?ssl_ca_certs={ca.bundle}")
            _, standby = await lab.replicated()
            standby.kill(lose_disk=True)
            for n in range(200):
                await lab.write(f"k{n}", value)
            standby.start(settings[lab.servers.index(standby)])
            primary, standby = await lab.replicated()
            assert standby.client.info()["master_port"] in ports
            primary.kill(lose_disk=True)
            assert {await lab.read(f"k{n}") for n in range(200)} == {value}

    run(main(), 180)


@slow
def test_brief_observation__equals_the_full_one(tmp_path):
    async def main():
        async with pair_lab(tmp_path, nodes=1) as lab:
            await lab.write("key")
            await lab.replicated()
            await lab.stores[0].stop()
            for each in lab.stores[0].pair.probes.values():
                pipeline = await each.connect(10)
                brief = await brief_info(pipeline, probe._FIELDS)
                assert brief
                short, full = [vars(await probe.observe(pipeline, way)) for way in (brief, None)]
                assert short.pop("barriers_seen")
                assert short.items() <= full.items()
                await pipeline.close("", nowait=True)

    run(main())

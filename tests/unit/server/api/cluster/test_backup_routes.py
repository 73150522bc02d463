"""The route that exports a partition's payloads, on real Raft hosts."""

from contextlib import AsyncExitStack

import pytest
from aiohttp import ClientSession

from dss.base.ids import partition_group
from dss.server.api.cluster.backup import routes
from dss.server.api.http_server.app import build_app, serve
from dss.server.config.nodes import NodeConfig
from dss.server.consensus import export
from dss.server.consensus.level_upgrader import LevelUpgrader
from dss.server.core.queues.commands import Configure, Message, QueueSettings, Send, encode_payloads
from dss.server.core.queues.machine import QueueMachine
from dss.server.observe.metrics import Registry
from dss.server.storage.payloads import decode_file
from helpers.in_process.raft_nodes import GROUP, trio
from helpers.waiting import run, until

PARTITION = partition_group(0)
MESSAGES = tuple(Message(bytes([n]) * 1_000) for n in range(1, 21))
PAYLOADS = dict(enumerate(encode_payloads(MESSAGES), 1))


async def spilled_partition(world):
    """Create a partition whose replicas have all spilled MESSAGES, and return its leader."""
    hosts = [member.host for member in world.members.values()]
    machines = [QueueMachine(0) for _ in hosts]
    for host, machine in zip(hosts, machines, strict=True):
        host.engine.hooks.unix_ms = lambda: 0  # The messages are numbered from 1.
        host.engine.payloads.budget_bytes = 0
        host.engine.payloads.file_bytes = 5_000
        host.engine.payloads.reader.chunk_bytes = 2_000
        host.create_group(PARTITION, host.members(GROUP), machine)
    async with AsyncExitStack() as stack:
        for upgrader in map(LevelUpgrader, hosts):
            await upgrader.start()
            stack.push_async_callback(upgrader.stop)
        await until(lambda: all(machine.can_spill for machine in machines))
    leader = await until(lambda: next((one for one in hosts if one.is_leader(PARTITION)), None))
    for command in (Configure("q", 1, 1, QueueSettings()), Send("q", 1, MESSAGES)):
        assert (await leader.call(PARTITION, command))[0] == 200
    await until(lambda: all(machine.payloads.spilled == len(MESSAGES) for machine in machines))
    return leader


def run_with_route(scenario):
    """Call `scenario` with the hosts, the leader, and a function that requests payloads from it."""

    async def whole():
        async with AsyncExitStack() as stack:
            world = await stack.enter_async_context(trio())
            await world.settled()
            leader = await spilled_partition(world)
            app = build_app(
                config=NodeConfig(node_id="n", role="queue", data_dir="/nowhere", raft_peers=()),
                routes=routes(leader, "test"),
                readiness=lambda: None,
                registry=Registry(),
                cluster=lambda scheme: {},
            )
            runner = await serve(app, "127.0.0.1", 0)
            stack.push_async_callback(runner.cleanup)
            url = f"http://127.0.0.1:{runner.addresses[0][1]}"
            http = await stack.enter_async_context(ClientSession(url))

            async def get(query, group=PARTITION, method="GET", route="payloads"):
                path = f"/v1/raft/groups/{group}/{route}?{query}"
                async with http.request(method, path) as response:
                    if response.status != 200:
                        return response.status, await response.json(content_type=None)
                    assert response.headers["DSS-Cluster-Id"] == "test"
                    return 200, decode_file(group, await response.read())

            await scenario([member.host for member in world.members.values()], leader, get)

    run(whole())


def delete_files(host):
    payloads = host.engine.payloads
    payloads.store.remove(payloads.groups[PARTITION].files)


@pytest.mark.parametrize("files_lost", [False, True])
def test_range__arrives_in_bounded_parts_even_if_the_node_lost_its_files(monkeypatch, files_lost):
    monkeypatch.setattr(export, "PIECE_BYTES", 3_000)

    async def scenario(hosts, leader, get):
        if files_lost:
            delete_files(leader)
        after, found = 2, {}
        while after < 18:
            status, (start, end, payloads) = await get(f"after={after}&through=18")
            assert (status, start) == (200, after)
            assert 0 < len(payloads) < 10
            after, found = end, found | payloads
        assert (after, found) == (18, {n: PAYLOADS[n] for n in range(3, 19)})

    run_with_route(scenario)


def test_no_replica_has_the_files__503_instead_of_an_empty_range():
    async def scenario(hosts, leader, get):
        for host in hosts:
            delete_files(host)
        status, problem = await get("after=0&through=20")
        assert (status, problem["code"]) == (503, "unavailable")

    run_with_route(scenario)


def test_range_beyond_the_newest_message__is_not_reported_as_complete():
    async def scenario(hosts, leader, get):
        assert await get(f"after=19&through={'9' * 16}") == (200, (19, 20, {20: PAYLOADS[20]}))
        assert (await get("after=20&through=30"))[0] == 503

    run_with_route(scenario)


def test_bad_range_or_group__is_refused_and_the_field_is_named():
    async def scenario(hosts, leader, get):
        for text in ("", "-1", "1.5", "x", "1e3", "%201", "1%0A", "\u0661", "1" * 17):
            for field, other in (("after", "through=9"), ("through", "after=0")):
                status, problem = await get(f"{field}={text}&{other}")
                assert (status, problem["field"]) == (422, field), text
        for query in ("after=0", "after=5&through=5", "after=5&through=4"):
            status, problem = await get(query)
            assert (status, problem["field"]) == (422, "through"), query
        for group in (GROUP, PARTITION + 1, "x", f"0{PARTITION}"):
            assert (await get("after=0&through=9", group))[0] == 404, group
        assert all(route.permission.admin for route in routes(leader, "test"))

    run_with_route(scenario)


def test_release__ends_only_the_hold_of_that_backup():
    async def scenario(hosts, leader, get):
        holds = leader.engine.payloads.groups[PARTITION].holds
        await get("backup=a&after=0&through=20")
        await get("backup=b&after=10&through=20")
        assert holds.overlap(0, 10)
        for backup, status in (("a", 204), ("a", 204), ("b%20", 422)):
            assert (await get(f"backup={backup}", method="DELETE", route="hold"))[0] == status
        assert (holds.overlap(0, 10), holds.overlap(10, 11)) == (False, True)

    run_with_route(scenario)

"""`/v1/ring` and `/v1/partitions` with the details for drawing the ring."""

import pytest

from helpers.in_process.queue_servers import run_with_queue_servers


async def get(setting, path):
    async with setting.http.get(f"{setting.urls[1]}/v1/{path}") as response:
        return await response.json()


def test_ring_in_detail__has_the_tokens_that_placed_the_partitions():
    async def scenario(setting):
        nodes = (await get(setting, "ring?detail=true"))["nodes"]
        assert [len(node["tokens"]) for node in nodes] == [128] * 3
        for share in ("share", "ring_share"):
            assert sum(node[share] for node in nodes) == pytest.approx(1, abs=1e-5)
        assert sum(node["leads"] for node in nodes) == 8
        first = (await get(setting, "partitions?detail=true"))["items"][0]
        following = {
            node["id"]: min((token - first["position"]) % 1 for token in node["tokens"])
            for node in nodes
        }
        assert first["replicas"] == [min(following, key=following.get)]
        plain = (await get(setting, "ring"))["nodes"][0]
        assert plain.keys() == {"id", "replicas", "preferred_leader_of", "leads"}

    run_with_queue_servers(scenario, replication_factor=1)


def test_partitions_in_detail__have_the_leaders_of_which_this_node_has_no_replica():
    async def scenario(setting):
        rows = (await get(setting, "partitions?detail=true"))["items"]
        assert [row["leader"] for row in rows] == [row["replicas"][0] for row in rows]
        moves = {row["leader"]: row.get("moves") for row in rows}
        assert moves == {"queue-1": [], "queue-2": [], "queue-3": []}

    run_with_queue_servers(scenario, replication_factor=1)

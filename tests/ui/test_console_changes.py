"""The web console while a cluster is scaled or upgraded, or its backing store fails."""

import pytest
from console_page import expect

from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_growing_cluster import GrowingCluster
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess

pytestmark = pytest.mark.ui


class ListedCluster(GrowingCluster):
    """A cluster whose queue nodes list the later ones from the start.

    They would otherwise dial a new node at the address that it announces, which bypasses the proxy.
    """

    def env_of(self, name):
        return super().env_of(name) if name == "lock-1" else FaultCluster.env_of(self, name)


def test_new_queue_node__its_moves_are_shown_until_they_finish(new_console, tmp_path, request):
    cluster = ListedCluster(tmp_path, {})
    request.addfinalizer(cluster.stop)
    cluster.start()
    cluster.grow(4)
    cluster.isolate(["queue-4"])  # so that the moves cannot finish
    cluster.members("add", "queue-4", "--wait", "0", expect=75)
    console = new_console(cluster.url("queue-1"))
    page = console.open("queues?tab=ring", None)
    expect(console.card("Moves in progress")).to_contain_text("queue-4")
    expect(page.locator(".ring .moving").first).to_be_visible()
    cluster.heal()
    cluster.until(cluster.settled, "all replicas are in place", 60)
    expect(console.card("Moves in progress")).to_contain_text("No partition is moving")
    expect(page.locator(".ring .tokens")).to_have_count(4)


def test_redis_pair_fails__the_console_shows_each_stage(new_console, tmp_path, request):
    with RedisProcess(tmp_path / "a") as primary, RedisProcess(tmp_path / "b") as standby:
        url = f"redis+pair://{primary.address},{standby.address}/0"
        cluster = NodeProcesses(tmp_path, (1, 1, 1), {"MEMORY_URL": url, "PARTITIONS": "2"})
        request.addfinalizer(cluster.stop)
        cluster.start()
        console = new_console(cluster.url("lock-1"))
        page = console.open("cache", None)
        expect(console.card("Backing store")).to_contain_text("Replicated")
        expect(page.get_by_text("All nodes healthy")).to_be_visible()

        standby.stop()
        console.open("overview", None)
        expect(console.card("Problems")).to_contain_text("without a standby")
        primary.call("CONFIG", "SET", "maxmemory", 1)
        expect(console.card("Problems")).to_contain_text("Raise its limit")
        expect(page.get_by_text("All nodes healthy")).to_have_count(0)

        primary.stop()
        standby.start()
        console.card("Problems").get_by_role("link", name="has no primary").click()
        command = f"dss store promote {standby.address} --force"
        expect(console.card("Backing store")).to_contain_text(command)

"""The queue routes over HTTP: request and response formats, on fake consensus and links."""

import asyncio
import base64
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from dss.base.errors import DssError
from dss.server.api.common.problem import problem_response
from dss.server.api.queues.routes import routes
from dss.server.observe.metrics import Registry
from dss.server.services.queues import metrics as queue_metrics
from helpers.clients.declared_statuses import check_declared_statuses
from helpers.in_process.queue_services import World
from helpers.waiting import run

Call = Callable[..., Awaitable[tuple[int, Any]]]


@web.middleware
async def problems(request: web.Request, handler: Any) -> web.StreamResponse:
    try:
        response: web.StreamResponse = await handler(request)
    except DssError as error:
        return problem_response(error)
    return response


def run_with_routes(scenario: Callable[[Call], Awaitable[None]]) -> None:
    """Run a scenario that gets `call(method, path, json, node=1)`, which returns (status, JSON)."""

    async def whole() -> None:
        world = World()
        services = await world.start()
        clients = []
        for service in services:
            app = web.Application(middlewares=[problems])
            for route in routes(service):
                app.router.add_route(route.method, route.path, route.handler)
            trace = check_declared_statuses(routes(service))
            client = TestClient(TestServer(app), trace_configs=[trace])
            await client.start_server()
            clients.append(client)

        async def call(method: str, path: str, json: Any = None, node: int = 1) -> tuple[int, Any]:
            async with clients[node - 1].request(method, path, json=json) as response:
                return response.status, await response.json() if await response.read() else None

        try:
            await scenario(call)
        finally:
            for client in clients:
                await client.close()
            await world.stop()

    run(whole())


def test_queue_lifecycle__put_get_list_stats_delete() -> None:
    async def scenario(call: Call) -> None:
        status, made = await call("PUT", "/v1/queues/a%2Fb", {"visibility_ms": 5_000})
        assert (status, made["name"], made["visibility_ms"]) == (201, "a/b", 5_000)
        assert (await call("PUT", "/v1/queues/a%2Fb", {"visibility_ms": 5_000}))[0] == 200
        status, changed = await call("PUT", "/v1/queues/a%2Fb", {"max_deliveries": 3}, node=2)
        assert (status, changed["max_deliveries"], changed["visibility_ms"]) == (200, 3, 30_000)
        assert changed["version"] > made["version"]
        assert (await call("GET", "/v1/queues/a%2Fb", node=3)) == (200, changed)
        status, patched = await call("PATCH", "/v1/queues/a%2Fb", {"visibility_ms": 9})
        assert (status, patched["max_deliveries"], patched["visibility_ms"]) == (200, 3, 9)
        assert (await call("PATCH", "/v1/queues/a%2Fb")) == (200, patched)
        status, problem = await call("PATCH", "/v1/queues/a%2Fb", {"visibility_ms": 0})
        assert (status, problem["field"]) == (422, "visibility_ms")
        status, problem = await call("PATCH", "/v1/queues/a%2Fb", {"nonsense": 0})
        assert (status, problem["field"]) == (422, "nonsense")
        await call("POST", "/v1/queues/a%2Fb/messages", {"body": 1})
        status, listed = await call("GET", "/v1/queues")
        item = {"name": "a/b", "ready": 1, "leased": 0, "delayed": 0, "dead": 0}
        [shown] = listed.pop("items")
        assert item.items() <= shown.items()
        assert listed == {"next": None, "total": 1}
        status, stats = await call("GET", "/v1/queues/a%2Fb/stats", node=2)
        assert (status, stats["ready"], stats["sent"]) == (200, 1, 1)
        assert stats["oldest_age_ms"] >= 0
        assert (await call("DELETE", "/v1/queues/a%2Fb")) == (204, None)
        status, problem = await call("DELETE", "/v1/queues/a%2Fb")
        assert (status, problem["code"]) == (404, "unknown_queue")

    run_with_routes(scenario)


def test_single_message__201_and_the_exact_bytes_come_back() -> None:
    async def scenario(call: Call) -> None:
        await call("PUT", "/v1/queues/q", {})
        sent = {"body": {"a": [1.0, None, "ü"]}, "headers": {"trace": "1"}, "key": "k"}
        status, response = await call("POST", "/v1/queues/q/messages", sent)
        assert status == 201
        status, received = await call("POST", "/v1/queues/q/receive", {}, node=2)
        [message] = received["messages"]
        assert message == {
            "id": response["id"],
            "receipt": message["receipt"],
            "body": sent["body"],
            "headers": {"trace": "1"},
            "key": "k",
            "deliveries": 1,
            "redelivered": False,
            "tries": 1,
            "token": 1,
        }
        one = {"receipt": message["receipt"]}
        assert (await call("POST", "/v1/queues/q/ack", one, node=3)) == (200, {})
        status, problem = await call("POST", "/v1/queues/q/ack", one)
        assert (status, problem["code"]) == (409, "stale_receipt")

    run_with_routes(scenario)


def test_dead_letter_headers__accepted_but_not_stored() -> None:
    async def scenario(call: Call) -> None:
        await call("PUT", "/v1/queues/q", {})
        own = {f"own-{number}": "" for number in range(32)}
        dead_letter_headers = {
            f"dss-dead-{name}": "q" for name in ("queue", "cause", "reason", "tries")
        }
        forwarded = {"body": 1, "headers": own | dead_letter_headers}
        assert (await call("POST", "/v1/queues/q/messages", forwarded))[0] == 201
        _, received = await call("POST", "/v1/queues/q/receive", {"wait_ms": 5_000})
        assert received["messages"][0]["headers"] == own
        batch = {"messages": [forwarded, {"body": 1, "headers": own | {"one": "more"}}]}
        status, problem = await call("POST", "/v1/queues/q/messages", batch)
        assert (status, problem["field"]) == (422, "messages[1].headers")

    run_with_routes(scenario)


def test_batch_with_any_bytes__results_in_order_and_per_item_errors() -> None:
    async def scenario(call: Call) -> None:
        await call("PUT", "/v1/queues/q", {})
        data = base64.b64encode(bytes(range(256))).decode()
        batch = {"messages": [{"body": None}, {"body_base64": data}, {"body": "x", "key": ""}]}
        status, response = await call("POST", "/v1/queues/q/messages", batch)
        assert status == 200
        assert [result["ok"] for result in response["results"]] == [True] * 3
        messages: list[Any] = []
        for node in (1, 2, 3, 1, 2, 3):
            received = await call("POST", "/v1/queues/q/receive", {"max": 2}, node=node)
            messages += received[1]["messages"]
        by_id = {message["id"]: message for message in messages}
        found = [by_id[result["id"]] for result in response["results"]]
        assert (found[0]["body"], found[1]["body_base64"], found[2]["body"]) == (None, data, "x")
        assert len(messages) == 3
        nack = {"receipts": [found[0]["receipt"], "nonsense"], "delay_ms": 0}
        status, response = await call("POST", "/v1/queues/q/nack", nack)
        [good, bad] = response["results"]
        assert (status, good) == (200, {"ok": True})
        assert (bad["ok"], bad["code"], bad["status"]) == (False, "invalid", 422)
        extend = {"receipts": [found[0]["receipt"], found[2]["receipt"]], "visibility_ms": 60_000}
        status, response = await call("POST", "/v1/queues/q/extend", extend)
        assert [result.get("code") for result in response["results"]] == ["stale_receipt", None]
        [again] = (await call("POST", "/v1/queues/q/receive", {"max": 9}))[1]["messages"] or (
            await call("POST", "/v1/queues/q/receive", {"max": 9}, node=2)
        )[1]["messages"]
        assert (again["redelivered"], again["deliveries"]) == (True, 2)

    run_with_routes(scenario)


@pytest.mark.parametrize(
    ("path", "json", "status", "named"),
    [
        ("messages", {}, 422, "body"),
        ("messages", {"body": 1, "body_base64": "AA=="}, 422, "body"),
        ("messages", {"body_base64": "%"}, 422, "body_base64"),
        ("messages", {"body": 1, "priority": 10}, 422, "priority"),
        ("messages", {"messages": [{"body": 1}], "body": 2}, 422, "messages"),
        ("messages", {"messages": [{"body": 1}, {}]}, 422, "messages[1].body"),
        ("messages", {"messages": [{"body": 1}] * 1_001}, 422, "messages"),
        ("messages", {"body": 1, "delay_ms": -1}, 422, "delay_ms"),
        ("messages", {"body": 1, "key": "k" * 257}, 422, "key"),
        ("receive", {"max": 0}, 422, "max"),
        ("receive", {"wait_ms": 30_001}, 422, "wait_ms"),
        ("receive", {"visibility_ms": 0}, 422, "visibility_ms"),
        ("ack", {}, 422, "receipts"),
        ("ack", {"receipt": "1", "receipts": []}, 422, "receipts"),
    ],
)
def test_wrong_request__422_that_names_the_field(
    path: str, json: Any, status: int, named: str
) -> None:
    async def scenario(call: Call) -> None:
        await call("PUT", "/v1/queues/q", {})
        got, problem = await call("POST", f"/v1/queues/q/{path}", json)
        assert (got, problem["code"], problem["field"]) == (status, "invalid", named)

    run_with_routes(scenario)


def test_ring_and_partitions__list_replicas_and_leaders() -> None:
    async def scenario(call: Call) -> None:
        _, listed = await call("GET", "/v1/partitions", node=2)
        assert [row["partition"] for row in listed["items"]] == list(range(8))
        assert all(len(set(row["replicas"])) == 3 for row in listed["items"])
        assert all(row["preferred_leader"] == row["replicas"][0] for row in listed["items"])
        _, ring = await call("GET", "/v1/ring")
        assert ring["partitions"] == 8
        assert sum(node["leads"] for node in ring["nodes"]) == 8
        assert [node["replicas"] for node in ring["nodes"]] == [8, 8, 8]

    run_with_routes(scenario)


def test_metrics__sum_over_the_nodes_is_the_cluster_total() -> None:
    async def whole() -> None:
        world = World()
        services = await world.start()
        registries = [Registry() for _ in services]
        for registry, service in zip(registries, services, strict=True):
            queue_metrics.register(registry, service)
        from dss.server.core.queues.commands import Message, QueueSettings

        await services[0].put("q", QueueSettings())
        for number in range(20):
            await services[number % 3].send("q", [Message(b"1", key=str(number))])
        await services[0].receive("q", 1, 0, None)
        lines = [line for r in registries for line in r.render().decode().splitlines()]
        await world.stop()

        def total(start: str) -> float:
            return sum(float(line.split()[-1]) for line in lines if line.startswith(start))

        assert total('dss_queue_messages{queue="q",state="ready"}') == 19
        assert total('dss_queue_messages{queue="q",state="leased"}') == 1
        assert total('dss_queue_sent_total{queue="q"}') == 20
        assert total('dss_queue_received_total{queue="q"}') == 1
        assert total("dss_queue_partitions_led") == 8

    asyncio.run(whole())

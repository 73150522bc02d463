"""Bearer token authentication on real nodes, through the SDK, the command line and plain HTTP."""

import asyncio
import hashlib
import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from dss.base.errors import Unauthenticated
from dss.client import connect, sync
from helpers.clients.blocking_calls import pools, warm_up
from helpers.processes.dss_up import Cluster, dss, request
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

ADMIN, CLIENT, NEW = "admin-token-1", "client-token-1", "client-token-2"


def write_tokens(path: Path, **tokens: str) -> None:
    roles = {"ops": "admin"}
    text = json.dumps(
        [
            {
                "name": name,
                "sha256": hashlib.sha256(token.encode()).hexdigest(),
                "role": roles.get(name, "client"),
            }
            for name, token in tokens.items()
        ]
    )
    new = path.with_suffix(".new")
    new.write_text(text)
    new.rename(path)


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("auth")
    tokens = folder / "tokens.json"
    write_tokens(tokens, ops=ADMIN, app=CLIENT)
    env = {"AUTH_TOKENS_FILE": str(tokens), "DSS_TOKEN": CLIENT}
    cluster = Cluster(folder / "data", (1, 1, 1), env)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def test_plain_http__requires_a_token_and_admin_routes_require_an_admin_token(
    guarded: Cluster,
) -> None:
    url = f"{guarded.url('lock-1')}/v1/raft/backoff"
    body = {"group_id": 1}
    assert request("POST", url, body).body["code"] == "unauthenticated"
    assert request("POST", url, body, headers=bearer(CLIENT)).body["code"] == "forbidden"
    leads = request("POST", url, body, headers=bearer(ADMIN))
    assert (leads.status, leads.body["code"]) == (409, "not_candidate")
    for role in ("lock", "queue", "cache"):
        base = guarded.url(f"{role}-1")
        assert request("GET", f"{base}/v1/cluster").status == 401
        assert request("GET", f"{base}/v1/cluster", headers=bearer(CLIENT)).status == 200
        for path in ("/healthz", "/readyz", "/metrics"):
            assert request("GET", base + path).status == 200


def test_sdk__locks_queues_and_cache_with_a_token_and_a_clear_error_without(
    guarded: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("DSS_TOKEN", raising=False)

    async def use() -> None:
        async with connect(guarded.endpoints(), token=CLIENT) as client:
            async with client.lock("auth/a", wait=5) as held:
                assert held.token > 0
            await client.cache.set("auth/b", b"1")
            assert await client.cache.get("auth/b") == b"1"
        async with connect(guarded.endpoints()) as client:
            with pytest.raises(Unauthenticated, match="DSS_TOKEN"):
                async with client.lock("auth/a", wait=5):
                    raise AssertionError("held without a token")
            with pytest.raises(Unauthenticated, match="DSS_TOKEN"):
                await client.cache.get("auth/b")

    asyncio.run(use())


def test_command_line__takes_dss_token(guarded: Cluster) -> None:
    env = {"DSS_ENDPOINTS": guarded.endpoints()}
    good = dss("status", env=env | {"DSS_TOKEN": CLIENT})
    assert good.returncode == 0, good.stderr
    none = dss("status", env=env)
    assert none.returncode == 1
    assert "no token" in none.stderr
    assert len(none.stderr.splitlines()) == 1
    queue = dss("queue", "send", "auth-jobs", "1", env=env | {"DSS_TOKEN": CLIENT})
    assert queue.returncode == 0, queue.stderr


def test_token_removed__ends_the_blocking_clients_pooled_connections(guarded: Cluster) -> None:
    def is_refused() -> bool:
        try:
            client.cache.get("k")
        except Unauthenticated:
            return True
        return False

    path = Path(guarded.env["AUTH_TOKENS_FILE"])
    with sync.connect(guarded.endpoints(), token=CLIENT) as client:
        warm_up(client, is_refused)
        write_tokens(path, ops=ADMIN)
        try:
            wait_until("the token is refused", is_refused)
            assert not pools(client)
        finally:
            write_tokens(path, ops=ADMIN, app=CLIENT)
    for url in guarded.endpoints().split(","):
        accepts = partial(request, "GET", f"{url}/v1/cluster", headers=bearer(CLIENT))
        wait_until("the token is accepted again", lambda get=accepts: get().status == 200)


def test_tokens_file_replaced__takes_effect_within_seconds(
    guarded: Cluster,
) -> None:
    path = Path(guarded.env["AUTH_TOKENS_FILE"])
    url = f"{guarded.url('lock-1')}/v1/locks"
    assert request("GET", url, headers=bearer(CLIENT)).status == 200
    write_tokens(path, ops=ADMIN, app=NEW)
    try:
        wait_until(
            "the new token", lambda: request("GET", url, headers=bearer(NEW)).status == 200, 6
        )
        assert request("GET", url, headers=bearer(CLIENT)).status == 401
        path.write_text("[{")
        wait_until("the error in the log", lambda: "line 1, column 3" in guarded.report(), 6)
        assert request("GET", url, headers=bearer(NEW)).status == 200
        assert NEW not in guarded.report()
    finally:
        write_tokens(path, ops=ADMIN, app=CLIENT)
    wait_until(
        "the old token", lambda: request("GET", url, headers=bearer(CLIENT)).status == 200, 6
    )

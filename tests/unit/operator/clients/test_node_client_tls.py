"""The operator's node client, against a real TLS server."""

import ssl
from datetime import UTC, datetime

import pytest
from aiohttp import web

from dss.server.pki import authority, pem
from dss_operator.clients.node_client import HttpNodeClient, NodeError, Trust
from helpers.waiting import run

HOST, NAME = "127.0.0.1", "demo-lock-1.demo-lock-nodes.ns.svc"


def test_pod_with_tls__is_verified_by_its_name_and_its_own_clusters_ca(tmp_path, monkeypatch):
    now = datetime.now(UTC)
    ca, other = authority.create_authority(now), authority.create_authority(now)
    pair = authority.issue(ca, authority.Subject("lock", "lock", (NAME,)), now)
    (tmp_path / "pair").write_bytes(pair.certificate + pair.key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pair")

    async def handler(request):
        return web.json_response({"secure": request.secure})

    async def scenario():
        runner, shared = web.ServerRunner(web.Server(handler)), HttpNodeClient()
        await runner.setup()
        await web.TCPSite(runner, HOST, 0, ssl_context=context).start()
        port = runner.addresses[0][1]
        monkeypatch.setattr("dss_operator.clients.node_client.HTTP_PORT", port)

        def client(issuer, name):
            nodes = shared.for_cluster()
            nodes.use_trust(Trust(issuer.certificate.decode(), {HOST: name}))
            return nodes

        try:
            assert await client(ca, NAME).get(HOST, "/", "") == {"secure": True}
            assert await client(ca, NAME).fingerprint(HOST, port) in pem.parse_bundle(
                pair.certificate.decode()
            )
            with pytest.raises(NodeError, match="not from a trusted CA"):
                await client(other, NAME).get(HOST, "/", "")
            with pytest.raises(NodeError, match="Hostname mismatch"):
                await client(ca, "demo-cache.ns.svc").get(HOST, "/", "")
        finally:
            await shared.close()
            await runner.cleanup()

    run(scenario())

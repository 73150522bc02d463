"""Every kind of client accepts an intermediate CA without its root."""

import subprocess
import sys

import pytest

from helpers.inputs.certificate_chains import ca, intermediate, leaf

# In TLS 1.3, the server's handshake ends only after the client has accepted the certificate.
PROGRAM = """
import asyncio, os, socket, ssl, threading
from dss.cli.common.http import HttpClient
from dss.client import connect
from dss.server.backing_store.redis.tls import load_context
from dss.server.pki import pem
from dss.server.pki.contexts import mutual_context, server_context
from dss_operator.clients.node_client import HttpNodeClient, Trust

HOST, bundle = "127.0.0.1", os.path.abspath("ca.crt")
certificate, key, trusted = (open(name).read() for name in ("tls.crt", "tls.key", bundle))
identity, listeners = pem.parse_identity(certificate, key), []

async def sdk(port, ca_file):
    async with connect(f"https://{HOST}:{port}", ca_file=ca_file) as client:
        await client.cache.get("key")

async def cli(port, ca_file):
    HttpClient([f"https://{HOST}:{port}"], ca_file=ca_file).request("lock", "GET", "/")

async def dial(port, context):
    await asyncio.open_connection(HOST, port, ssl=context)

async def operator(port):
    nodes = HttpNodeClient()
    nodes.use_trust(Trust(trusted, {HOST: HOST}))
    await nodes.fingerprint(HOST, port)

def report(name, client, *args):
    listeners.append(listener := socket.create_server((HOST, 0)))
    listener.settimeout(30)
    attempt = client(listener.getsockname()[1], *args)
    threading.Thread(target=asyncio.run, args=(attempt,), daemon=True).start()
    accepted, _ = listener.accept()
    try:
        server_context(identity).wrap_socket(accepted, server_side=True)
        print(name, "connected", flush=True)
    except OSError:
        print(name, "failed", flush=True)

report("sdk", sdk, bundle)
report("cli", cli, bundle)
report("redis", dial, load_context({"ssl_ca_certs": bundle}))
report("operator", operator)
report("peer", dial, mutual_context(ssl.PROTOCOL_TLS_CLIENT, identity, pem.parse_bundle(trusted)))
os.environ["SSL_CERT_FILE"] = bundle
report("default-sdk", sdk, "")
report("default-cli", cli, "")
report("default-redis", dial, load_context({}))
os._exit(0)
"""


@pytest.mark.smoke
@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["connected", "failed"])
def test_bundle_with_only_an_intermediate__all_clients_agree(tmp_path, outcome):
    team = intermediate()
    trusted = team if outcome == "connected" else ca("sibling", team.issuer)
    for name, data in leaf(team, ["127.0.0.1"]).files(trusted).items():
        (tmp_path / name).write_bytes(data)
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=tmp_path, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    clients = "sdk cli redis operator peer default-sdk default-cli default-redis"
    assert done.stdout.splitlines() == [f"{c} {outcome}" for c in clients.split()], done.stderr

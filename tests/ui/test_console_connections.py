"""The web console in a browser over TLS, and through `kubectl dss ui`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from console_page import Console, expect

from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import Cluster

pytestmark = [pytest.mark.ui, pytest.mark.smoke]

KUBECTL = """
import asyncio, contextlib, json, os, sys

async def copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while chunk := await reader.read(65536):
            writer.write(chunk)
            await writer.drain()

async def relay(reader, writer):
    from_node, to_node = await asyncio.open_connection("127.0.0.1", int(os.environ["POD_PORT"]))
    await asyncio.gather(copy(reader, to_node), copy(from_node, writer))

async def forward(port):
    server = await asyncio.start_server(relay, "127.0.0.1", port)
    print(f"Forwarding from 127.0.0.1:{server.sockets[0].getsockname()[1]} -> 8000", flush=True)
    await server.serve_forever()

if "port-forward" in sys.argv:
    asyncio.run(forward(int(sys.argv[-1].partition(":")[0] or 0)))
elif "pods" in sys.argv:
    print(json.dumps({"items": [
        {"metadata": {"name": "demo-lock-1", "annotations": {"dss.io/tls": "require"}},
         "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
    ]}))
else:
    print(json.dumps({"items": [
        {"metadata": {"namespace": "here", "name": "demo"}, "spec": {"auth": {"enabled": False}}}
    ]}))
"""
"""A kubectl with one pod, whose port it forwards to the local port `POD_PORT`."""


class TlsCluster(Cluster):
    tls = True


@pytest.fixture(scope="module")
def tls_cluster(tmp_path_factory):
    started = TlsCluster(tmp_path_factory.mktemp("tls"), (1, 1, 1))
    try:
        started.start()
        yield started
    finally:
        started.stop()


@pytest.fixture
def tls_serve(tmp_path):
    started = Serve(tmp_path)
    try:
        started.start("--tls")
        yield started
    finally:
        started.kill()


def read_and_write(console, queue):
    """Check that the console reaches every node, and can change the cluster."""
    page = console.open("", None)
    expect(console.card("Nodes").get_by_text("Ready", exact=True)).to_have_count(3)
    expect(console.card("Problems")).to_contain_text("no problem found")
    console.open("queues", None)
    console.confirm("Create queue", text=queue)
    expect(page.get_by_role("heading", level=1)).to_have_text(queue)
    expect(console.card("Settings")).to_contain_text("Visibility timeout")


@pytest.mark.parametrize("command", ["up", "serve"])
def test_tls__serves_the_console_and_reaches_every_node(browser, request, command):
    if command == "up":
        url = request.getfixturevalue("tls_cluster").url("lock-1")
    else:
        url = request.getfixturevalue("tls_serve").url.replace("http:", "https:")
    assert url.startswith("https://")
    # Chromium has no option for another CA. The nodes do verify each other's certificates.
    with browser.new_context(ignore_https_errors=True) as context:
        console = Console(context.new_page(), url)
        read_and_write(console, "over-tls")
        console.check()


def test_kubectl_dss_ui__serves_the_console_of_a_tls_cluster(tls_cluster, new_console, tmp_path):
    kubectl = tmp_path / "kubectl"
    kubectl.write_text(f"#!{sys.executable} -S\n{KUBECTL}")
    kubectl.chmod(0o755)
    with subprocess.Popen(
        [Path(sys.executable).with_name("kubectl-dss"), "ui", "--no-open"],
        env=os.environ | {"PATH": str(tmp_path), "POD_PORT": str(tls_cluster.port("lock-1"))},
        stdout=subprocess.PIPE,
        text=True,
    ) as plugin:
        try:
            console = new_console(re.search(r"(http://\S+)/ui", plugin.stdout.readline())[1])
            read_and_write(console, "forwarded")
        finally:
            plugin.terminate()
    assert plugin.returncode == 0
    banner = console.page.locator("main > .read-problem")
    expect(banner).to_contain_text("is lost")
    expect(banner.get_by_role("link")).to_have_count(0)  # The pods' addresses are internal.

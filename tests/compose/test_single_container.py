"""`dss serve` in one container: the manual's `docker run`, and the shop's Compose file."""

import json
import secrets
import shlex
import urllib.request
from collections.abc import Iterator

import pytest
from compose_stack import BUILD_S, ROOT, docker_problem, run_command

from dss import __version__
from dss.client import sync
from helpers.manual.examples import examples
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

pytestmark = pytest.mark.compose

IMAGE = "dss-e2e-image:serve"
FROM_ANOTHER_CONTAINER = """
from dss.client import sync
with sync.connect() as client, client.lock("orders"):
    client.queue("jobs").send(client.cache.get("price"))
"""


def docker(*arguments: str) -> str:
    done = run_command("docker", *arguments, timeout=BUILD_S)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stdout.strip()


@pytest.fixture(scope="module")
def image() -> Iterator[str]:
    problem = docker_problem()
    assert problem is None, problem
    docker("build", "-f", "docker/node.Dockerfile", "-t", IMAGE, ".")
    yield IMAGE
    run_command("docker", "rmi", "--no-prune", IMAGE)


@pytest.fixture
def name() -> Iterator[str]:
    """Yield a name for a container, and for its network and volume."""
    name = f"dss-e2e-{secrets.token_hex(4)}"
    docker("network", "create", name)
    yield name
    for command in (("rm", "-f"), ("network", "rm"), ("volume", "rm")):
        run_command("docker", *command, name)


def wait_until_healthy(name: str) -> None:
    health = ("inspect", "-f", "{{.State.Health.Status}}", name)
    wait_until("the container is healthy", lambda: docker(*health) == "healthy", 120)


def test_documented_command__serves_the_host_and_other_containers(image: str, name: str) -> None:
    page = examples(ROOT / "docs/operations/single-process.md")
    [text] = [each.text for each in page if "docker run" in each.text]
    port = free_port()
    own = {"dss": name, "app": name, "dss-data:/data": f"{name}:/data"}
    own[f"dss-node:{__version__}"] = image
    own["127.0.0.1:8001:8001"] = f"127.0.0.1:{port}:8001"
    words = shlex.split(text[text.index("docker run") :].replace("\\\n", ""))
    docker(*(own.get(word, word) for word in words[1:]))
    wait_until_healthy(name)

    with sync.connect(f"http://127.0.0.1:{port}") as client:
        client.queue("jobs").create()
        client.cache.set("price", 7)
        docker(
            "run", "--rm", f"--network={name}", f"--env=DSS_ENDPOINTS=http://{name}:8001",
            "--entrypoint=python", image, "-c", FROM_ANOTHER_CONTAINER,
        )  # fmt: skip
        docker("kill", name)
        docker("start", name)
        wait_until_healthy(name)
        assert [message.body for message in client.queue("jobs").consume(idle=1)] == [7]
    docker("stop", name)
    assert docker("inspect", "-f", "{{.State.ExitCode}}", name) == "0"


@pytest.mark.parametrize(
    ("memory", "options", "message"),
    [("512m", (), "--no-auth"), ("128m", ("--no-auth",), "Raise the container's limit")],
)
def test_unsafe_container__exits_with_the_reason(image, memory, options, message) -> None:
    command = ("run", "--rm", "--network=none", f"--memory={memory}", image, "serve", *options)
    done = run_command("docker", *command)
    assert (done.returncode, message in done.stderr) == (78, True), done.stderr


def test_shop__takes_an_order_and_writes_its_invoice(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    monkeypatch.setenv("SHOP_PORT", str(port))
    monkeypatch.setenv("DSS_PORT", str(free_port()))
    project = f"dss-e2e-shop-{secrets.token_hex(4)}"
    compose = ("compose", "-p", project, "-f", "examples/shop/compose.yml")
    browser = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
    )

    def call(path: str, data: bytes | None = None):
        with browser.open(f"http://127.0.0.1:{port}/{path}", data, 60) as response:
            return json.load(response)

    try:
        docker(*compose, "up", "--build", "--detach", "--wait")
        wait_until("gunicorn listens", lambda: "Listening" in docker(*compose, "logs", "web"), 60)
        call("cart/tea", b"")
        docker(*compose, "restart", "dss")
        wait_until_healthy(f"{project}-dss-1")
        order = call("orders", b"")["order"]
        wait_until("the invoice exists", lambda: call(f"orders/{order}")["invoice"], 120)
        assert call(f"orders/{order}")["invoice"]["products"] == ["tea"]
    finally:
        run_command("docker", *compose, "down", "--volumes", "--rmi=local")

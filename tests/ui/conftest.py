"""Chromium, a cluster with one token for each role, and a page that is signed in to it."""

import json
import shutil
from hashlib import sha256

import pytest
from console_page import MANAGER_TOKEN, SCOPED_TOKEN, TOKENS, Console

from dss.client.sync import connect
from helpers.processes.dss_up import Cluster


@pytest.fixture(scope="session")
def browser():
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=30_000)
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        yield chromium
        chromium.close()


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("console")
    tokens = [
        {"name": f"{role}-1", "role": role, "sha256": sha256(token.encode()).hexdigest()}
        for role, token in TOKENS.items()
    ]
    managing = [
        {"actions": ["queue.manage"], "prefixes": ["team/"]},
        {"actions": ["queue.peek"], "prefixes": ["shared/"]},
        {"actions": ["queue.describe"], "prefixes": ["rival/"]},
        {"actions": ["cache.read"], "prefixes": ["dss/schedules/"]},
    ]
    sending = [{"actions": ["queue.send", "cache.write"], "prefixes": ["team/"]}]
    for name, token, allow in (("team", SCOPED_TOKEN, sending), ("lead", MANAGER_TOKEN, managing)):
        digest = sha256(token.encode()).hexdigest()
        tokens.append({"name": name, "role": "client", "sha256": digest, "allow": allow})
    (folder / "tokens.json").write_text(json.dumps(tokens))
    env = {"AUTH_TOKENS_FILE": str(folder / "tokens.json"), "DSS_TOKEN": TOKENS["admin"]}
    started = Cluster(folder / "data", env=env)
    try:
        started.start()
        yield started
    finally:
        started.stop()


@pytest.fixture
def new_client(cluster):
    clients = []

    def create(name):
        clients.append(connect(cluster.endpoints(), token=TOKENS["client"], name=name))
        return clients[-1]

    yield create
    for client in clients:
        client.close()


@pytest.fixture
def client(new_client):
    return new_client("shop")


@pytest.fixture
def new_queue(client):
    made = []

    def create(name, messages=0, **settings):
        made.append(client.queue(name))
        made[-1].create(visibility=600, **settings)
        for number in range(messages):
            made[-1].send(number)
        return made[-1]

    yield create
    for queue in made:
        queue.delete()


@pytest.fixture
def new_console(browser):
    """Creates a console for a node's URL. The test fails if a page fails `Console.check`."""
    context = browser.new_context()
    consoles = []

    def create(url):
        consoles.append(Console(context.new_page(), url))
        return consoles[-1]

    yield create
    for console in consoles:
        console.check()
    context.close()


@pytest.fixture
def console(new_console, cluster):
    return new_console(cluster.url("cache-1"))

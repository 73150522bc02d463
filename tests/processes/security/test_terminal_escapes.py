"""No text of a client, worker or producer reaches the terminal unescaped, from any command."""

import argparse
import contextlib
import io
import json
import re
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import pytest

from dss.cli.main import build_parser, main
from helpers.processes.dss_up import Cluster, request

pytestmark = [pytest.mark.processes, pytest.mark.slow]

TEXT = "evil\x1b]0;title\x07\r\x9b2J\x7f\u202e\nforged"
NAME = quote(TEXT, safe="")
STYLE = re.compile(r"\x1b\[[\d;]*m")
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]|^ {0,3}forged", re.M)
"""A control character, or a forged line. `dss queue peek --details` indents an error's lines."""

COMMANDS = """
status
lock list evil
lock show TEXT
lock explain TEXT
lock history TEXT
lock acquire TEXT --wait 0
lock run TEXT --wait 0 -- true
lock release TEXT --session TEXT --token 1
lock break TEXT --reason TEXT --yes
lock history TEXT
cache get TEXT
cache get-many TEXT
cache list evil
cache line TEXT
cache incr TEXT 1
cache touch TEXT --ttl 600
cache set TEXT TEXT --if-version 0
cache set-many TEXT TEXT
cache delete TEXT
cache delete-many --prefix TEXT --yes
cache get TEXT
queue list evil
queue show TEXT
queue stats
queue stats TEXT
queue stats TEXT --key TEXT
queue limit TEXT --key TEXT --max-in-flight 9
queue overrides TEXT
queue peek TEXT
queue peek TEXT --details
queue peek TEXT --dead
queue peek TEXT --dead --details
queue tail TEXT
queue workers TEXT
queue running TEXT
queue finished TEXT
queue interrupt TEXT 0-1
task status TEXT TEXT
task status TEXT DEAD
task watch TEXT DEAD
task result TEXT DEAD
task history TEXT
task cancel TEXT --name TEXT-other --yes
task cancel TEXT TEXT --wait 0
task rerun TEXT TEXT
task signal TEXT TEXT TEXT 1
queue run-now TEXT TEXT
queue cancel TEXT TEXT
queue withdraw TEXT TEXT
queue receive TEXT
queue ack TEXT TEXT
queue nack TEXT TEXT
queue reject TEXT TEXT
queue release TEXT TEXT
queue extend TEXT TEXT --visibility 5
queue pause TEXT --key TEXT
queue resume TEXT --key TEXT
queue create TEXT --max-length 1
queue send TEXT TEXT TEXT
queue drop TEXT --contains TEXT-other --yes
queue redrive TEXT
queue purge TEXT --yes
schedule set TEXT TEXT --cron @yearly --task TEXT --key TEXT
schedule set TEXT TEXT --cron TEXT
schedule show TEXT TEXT
schedule pause TEXT TEXT
schedule resume TEXT TEXT
schedule run TEXT TEXT
schedule list
queue schedules TEXT
schedule delete TEXT TEXT
queue delete TEXT --yes
queue show TEXT
""".strip().splitlines()
NOT_RUN = {"cache stats", "queue restore"}


class Terminal(io.TextIOWrapper):
    def __init__(self) -> None:
        super().__init__(io.BytesIO(), "utf-8", newline="")

    def isatty(self) -> bool:
        return True

    def shown(self) -> str:
        self.flush()
        return STYLE.sub("", self.buffer.getvalue().decode())


def call(cluster: Cluster, node: str, method: str, path: str, body: Any = None) -> Any:
    reply = request(method, f"{cluster.url(node)}/v1/{path}", body)
    assert reply.status < 300, (path, reply)
    return reply.body


def heartbeat(cluster: Cluster) -> None:
    task = {"name": TEXT, "task_id": TEXT}
    running = {"id": "0-1", "deliveries": 1, "running_ms": 5, "uninterruptible": TEXT, **task}
    finished = {"outcome": "failed", "duration_ms": 1, "ago_ms": 1, "reason": TEXT, **task}
    count = {"name": TEXT, "outcome": "failed", "count": 1, "total_ms": 1, "max_ms": 1}
    body = {"worker": TEXT, "framework": TEXT, "slots": 1, "running": [running]}
    body |= {"recent": [finished], "counts": [count]}
    call(cluster, "queue-1", "POST", f"queues/{NAME}/heartbeat", body)


@pytest.fixture
def hostile(cluster: Cluster) -> Iterator[Cluster]:
    """Put TEXT into every field that a client, a worker or a producer can set."""
    session = call(cluster, "lock-1", "POST", "sessions", {"name": TEXT, "ttl_ms": 60_000})
    owner = {"session": session["session"], "owner": TEXT}
    call(cluster, "lock-1", "POST", f"locks/{NAME}/acquire", owner)
    assert main(["cache", "set", TEXT, TEXT, "--tag", TEXT, *endpoints(cluster)]) == 0
    queue = f"queues/{NAME}"
    call(cluster, "queue-1", "PUT", queue, {"fair": True, "partitions": 1})
    headers = {TEXT: TEXT, "task": TEXT, "id": TEXT}
    bodies = [TEXT, {TEXT: TEXT}, {"task": TEXT, "args": [TEXT], "kwargs": {TEXT: 1}}]
    messages = [{"body": body, "key": TEXT, "headers": headers} for body in bodies * 2]
    call(cluster, "queue-1", "POST", f"{queue}/messages", {"messages": messages})
    taken = call(cluster, "queue-1", "POST", f"{queue}/receive", {"max": 3, "wait_ms": 20_000})
    receipts = [message["receipt"] for message in taken["messages"]]
    report = dict.fromkeys(("task", "traceback", "worker", "host"), TEXT)
    rejection = {"receipts": receipts, "reason": TEXT, "report": report}
    call(cluster, "queue-1", "POST", f"{queue}/reject", rejection)
    yield cluster
    request("DELETE", f"{cluster.url('lock-1')}/v1/sessions/{session['session']}")
    request("DELETE", f"{cluster.url('queue-1')}/v1/{queue}")


def endpoints(cluster: Cluster) -> list[str]:
    return ["--endpoints", ",".join(map(cluster.url, ("lock-1", "queue-1", "cache-1")))]


def interrupt(_: float) -> None:
    raise KeyboardInterrupt


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("options", [[], ["--json"]], ids=["text", "json"])
def test_every_command__escapes_the_text_of_clients(
    hostile: Cluster, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "2000")
    clock = SimpleNamespace(**vars(time) | {"sleep": interrupt})
    monkeypatch.setattr("dss.cli.queues.admin.time", clock)  # This ends `dss queue tail`.
    outputs = []
    dead = call(hostile, "queue-1", "GET", f"queues/{NAME}/dead")["items"][-1]["id"]
    for line in COMMANDS:
        if line.startswith(("queue workers", "queue running", "queue interrupt")):
            heartbeat(hostile)
        words = [word.replace("TEXT", TEXT).replace("DEAD", dead) for word in line.split()]
        cut = words.index("--") if "--" in words else len(words)
        own = [] if line.startswith("lock run") else options
        terminal = Terminal()
        with contextlib.redirect_stdout(terminal), contextlib.redirect_stderr(terminal):
            main([*words[:cut], *own, *endpoints(hostile), *words[cut:]])
        outputs.append((line, terminal.shown()))
    if not options:  # A value keeps its lines.
        outputs = [(line, text.replace("\nforged", "") if line == "cache get TEXT" else text)
                   for line, text in outputs]  # fmt: skip
    assert [line for line, text in outputs if CONTROL.search(text)] == []
    showing = {line for line, text in outputs if "evil" in text}
    assert {"lock show TEXT", "queue interrupt TEXT 0-1", "queue finished TEXT"} <= showing
    assert {"task status TEXT DEAD", "task watch TEXT DEAD", "task history TEXT"} <= showing
    if options:
        assert json.loads(outputs[COMMANDS.index("cache get TEXT")][1])["value"] == TEXT


def subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    [action] = [one for one in parser._actions if isinstance(one, argparse._SubParsersAction)]
    return action.choices


def test_list_of_commands__is_complete() -> None:
    covered = {" ".join(line.split()[:2]) for line in COMMANDS} | NOT_RUN
    for group in ("lock", "queue", "task", "schedule", "cache"):
        parsers = subcommands(subcommands(build_parser())[group])
        assert {f"{group} {name}" for name in parsers} <= covered

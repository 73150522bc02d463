"""A destructive command asks on a terminal, except in a script."""

import io
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from helpers.fakes.http_node import dss

STREAMS = ("stdin", "stdout", "stderr")
QUESTIONS = {
    "queue purge jobs": '3 messages of queue "jobs"?',
    "queue purge jobs --dead": '5 dead letters of queue "jobs"?',
    "queue drop jobs --contains timeout": "--contains timeout",
    "cache delete-many --prefix=": "all cache keys?",
    "cache delete-many --prefix= --no-keep-control-state": "all cache keys, including",
    "cache delete-many --prefix celery/": "including any that tasks need",
    "cache delete-many --prefix a/ --keep-control-state": 'start with "a/"?',
    "lock break orders": '"orders" from all its holders',
    "members remove lock-2": "remove lock-2",
    "store adopt 5f3a": "from installation 5f3a",
    "store adopt older": "with the older file",
    "store promote redis-2 --force": "writes that redis-2 lacks",
}


@pytest.fixture
def execute(serve, monkeypatch, capsys):
    """Return a function that runs a command, and returns its question and whether it wrote."""
    nodes = [{"id": "lock-2", "role": "lock", "url": "http://127.0.0.1:1"}]
    node = serve({
        "GET /v1/queues/jobs/stats": (200, {"ready": 1, "delayed": 2, "leased": 9, "dead": 5}),
        "GET /v1/queues/idle/stats": (200, {"ready": 0, "leased": 9, "dead": 0}),
        "GET /v1/queues/lost/stats": (200, {"ready": 0, "dead": 0, "leaderless_partitions": 1}),
        "GET .*": (200, {"nodes": [one | {"node_id": "queue-1"} for one in nodes], "groups": []}),
        ".*": (403, {"code": "forbidden", "detail": "denied"}),
    })  # fmt: skip

    def command(line, answer="", terminals=STREAMS):
        node.requests.clear()
        monkeypatch.setattr(sys, "stdin", io.StringIO(answer))
        for name in STREAMS:
            monkeypatch.setattr(getattr(sys, name), "isatty", lambda name=name: name in terminals)
        assert dss(node, *line.split()) != 0
        question = capsys.readouterr().err.rpartition("[y/N]")[0]
        return question, any(not request.startswith("GET") for request, _ in node.requests)

    return command


@pytest.mark.parametrize("line", QUESTIONS)
def test_on_a_terminal__only_yes_lets_the_command_write(execute, line):
    for answer, agrees in {"": False, "\n": False, "no\n": False, " Y\r\n": True}.items():
        question, has_written = execute(line, answer)
        assert QUESTIONS[line] in question
        assert has_written == agrees


@pytest.mark.parametrize("line", QUESTIONS)
def test_in_a_script__nothing_is_asked(execute, line):
    for redirected in STREAMS:
        assert execute(line, terminals=set(STREAMS) - {redirected}) == ("", True)
    assert execute(f"{line} --yes") == execute(f"{line} --json") == ("", True)


@pytest.mark.parametrize(
    "line",
    [
        "queue purge idle",
        "queue drop jobs 0-1",
        "cache delete-many a b",
        "lock break orders --token 7",
        "store promote redis-2",
    ],
)
def test_command_that_names_all_it_deletes__does_not_ask(execute, line):
    assert execute(line) == ("", True)


@pytest.mark.parametrize("verb", ["purge", "delete"])
def test_counts_are_unknown__the_queue_does_not_count_as_empty(execute, verb):
    question, has_written = execute(f"queue {verb} lost")
    assert ("unknown number" in question, has_written) == (True, False)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("job_control", "asks"), [("-m", True), ("+m", False)])
def test_real_terminal__a_typed_command_asks_but_one_in_a_script_does_not(serve, job_control, asks):
    node = serve({".*": (200, {"deleted": 0, "next": None})})
    command = [sys.executable, "-m", "dss.cli.main", "cache", "delete-many", "--prefix=a"]
    login = "import os, sys; os.login_tty(os.dup(0)); os.execvp('sh', sys.argv[1:])"
    shell = ["sh", job_control, "-c", '"$@"; exit', "sh", *command, f"--endpoints={node.url}"]
    with ExitStack() as stack:
        keyboard, terminal = os.openpty()
        stack.callback(os.close, keyboard)
        stack.callback(os.close, terminal)
        os.write(keyboard, b"n\n")
        code = subprocess.call([sys.executable, "-c", login, *shell], stdin=terminal, timeout=60)
    assert (code, len(node.requests)) == ((1, 0) if asks else (0, 1))

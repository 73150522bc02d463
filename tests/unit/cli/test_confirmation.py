"""A destructive command asks on a terminal, except in a script."""

import io
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from helpers.fakes.http_node import dss

STREAMS = ("stdin", "stdout", "stderr")
PREVIEW = {"changed": {"waiting": 3}, "is_complete": True, "cutoff": "0-7-9"}
PREVIEW |= {"exceptions": ["Kept."], "notes": ["A note."]}
QUESTIONS = {
    "queue purge jobs": 'purge 3.\nKept.\nA note.\npurge queue "jobs"?',
    "queue purge jobs --key k": "purge&key=k 3.",
    "queue purge jobs --dead": "drop 3.",
    "task cancel jobs --name mail": "cancel&name=mail 3.",
    "queue drop jobs --contains timeout": "drop&contains=timeout 3.",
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

    def describe(_):
        conditions = node.requests[-1][0].partition("operation=")[2]
        return 200, PREVIEW | {"effect": f"{conditions} 3."}

    node = serve({
        "GET /v1/queues/jobs/preview.*": describe,
        "GET /v1/queues/idle/preview.*": (200, PREVIEW | {"changed": {}}),
        "GET /v1/queues/lost/preview.*": (404, {"code": "not_found", "detail": "no such route"}),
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

    command.requests = node.requests
    return command


@pytest.mark.parametrize(
    "line",
    [line for line in QUESTIONS if line.startswith("queue")] + ["queue purge idle"],
)
def test_confirmed_command__is_limited_to_what_was_counted(execute, line):
    execute(line, "y")
    assert execute.requests[-1][1]["cutoff"] == PREVIEW["cutoff"]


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

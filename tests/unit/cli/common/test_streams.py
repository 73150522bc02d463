"""What reaches a terminal or a pipe from errors, raw values, progress lines and child processes."""

import io
import logging
import sys
from contextlib import redirect_stderr, redirect_stdout

import pytest

from dss.base.errors import ConfigProblem
from dss.cli.common.live import LiveOutput
from dss.cli.common.progress import overwrite_line
from dss.cli.common.streams import escaping_streams
from dss.cli.kube.kubectl import Kubectl
from dss.cli.main import main
from dss.client.worker.base import log_to_terminal
from dss.local.screen import Screen
from helpers.fakes.http_node import dss

TEXT = "é\x1b[2J\r\x9b"
SHOWN = "é\\u001b[2J\\r\\u009b"


class Stream(io.TextIOWrapper):
    def __init__(self, *, is_terminal: bool = True) -> None:
        super().__init__(io.BytesIO(), "utf-8", newline="")
        self.is_terminal = is_terminal

    def isatty(self) -> bool:
        return self.is_terminal

    def written(self) -> bytes:
        self.flush()
        return self.buffer.getvalue()


@pytest.mark.parametrize("is_terminal", [False, True])
def test_cache_value__is_exact_in_a_pipe_and_escaped_on_a_terminal(serve, is_terminal):
    value = TEXT.encode() + b"\x9b\n\tb"
    with redirect_stdout(Stream(is_terminal=is_terminal)) as out:
        assert dss(serve({"GET .*": (200, value)}), "cache", "get", "k") == 0
    assert out.written() == (f"{SHOWN}\\x9b\n\tb\n".encode() if is_terminal else value)


def test_error_of_a_node__is_one_line(serve, capsys):
    node = serve({"GET .*": (409, {"code": "conflict", "detail": f"{TEXT}\ndone"})})
    assert dss(node, "partitions") == 1
    assert capsys.readouterr().err == f"{SHOWN}\\ndone\n"


def test_plain_print_and_own_error__are_escaped_and_keep_their_lines(monkeypatch, capsys):
    def command(_):
        print(TEXT)
        raise ConfigProblem(f"{TEXT}\nsecond")

    monkeypatch.setattr("dss.cli.completion.completion", command)
    streams = sys.stdout, sys.stderr
    assert main(["completion", "bash"]) == 78
    assert tuple(capsys.readouterr()) == (f"{SHOWN}\n", f"{SHOWN}\nsecond\n")
    assert (sys.stdout, sys.stderr) == streams


def test_unexpected_error__has_an_escaped_traceback(monkeypatch, capsys):
    def command(_):
        raise RuntimeError(TEXT)

    monkeypatch.setattr("dss.cli.completion.completion", command)
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    with pytest.raises(RuntimeError) as caught:
        main(["completion", "bash"])
    sys.excepthook(caught.type, caught.value, caught.tb)
    assert capsys.readouterr().err.endswith(f"RuntimeError: {SHOWN}\n")


def test_drawing_on_a_terminal__keeps_only_its_own_sequences(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    terminal = Stream()
    with redirect_stdout(terminal), redirect_stderr(terminal), escaping_streams():
        overwrite_line(TEXT)
        Screen(terminal, {}).failure(TEXT)
        with LiveOutput() as live:
            live.update([TEXT], [TEXT], [[TEXT]])
    shown = terminal.written().decode()
    assert shown.startswith(f"\r\x1b[K{SHOWN}\x1b[31m✘\x1b[0m {SHOWN}\n")
    assert "\x9b" not in shown
    assert "\\u001b" not in shown.replace(SHOWN, "")


def test_output_of_kubectl__is_escaped_on_a_terminal():
    program = (
        "import sys; sys.stdout.write('x' * 200_000); sys.stdout.flush();"
        "sys.stdout.buffer.write(sys.stdin.buffer.read()); sys.exit(3)"
    )
    with redirect_stdout(Stream()) as terminal, escaping_streams():
        assert Kubectl([sys.executable]).show("-c", program, stdin=TEXT * 20_000) == 3
    assert terminal.written().decode() == "x" * 200_000 + SHOWN * 20_000


@pytest.mark.parametrize("name", ["dss.worker", "dss.client", "dss.celery", "dss.django"])
def test_log_of_the_sdk__is_escaped_for_any_handler(caplog, name):
    logging.getLogger(name).error("task %s failed", f"{TEXT}\nb", exc_info=ValueError(TEXT))
    logging.getLogger(name).error("task %s failed", "plain")
    assert f"task {SHOWN}\\nb failed\nValueError: {SHOWN}\n" in caplog.text
    assert caplog.records[1].msg == "task %s failed"


def test_log_of_a_task__is_escaped_by_the_workers_own_handler(monkeypatch, capsys):
    with monkeypatch.context() as patched:
        patched.setattr(logging, "root", logging.RootLogger(logging.WARNING))
        log_to_terminal()
        logging.root.info("got %s", TEXT)
    assert capsys.readouterr().err.endswith(f" INFO got {SHOWN}\n")

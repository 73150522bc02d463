"""Text encodings of arguments and output, and the commands that hints suggest."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dss import __version__

ENCODINGS = ["utf-8", "latin-1", "ascii"]


def dss(
    *words: str | bytes, encoding: str = "utf-8", given: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    """Run `dss` in a subprocess whose standard streams use `encoding`."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("DSS_")}
    return subprocess.run(
        [sys.executable, "-m", "dss.cli.main", *words],
        input=given, capture_output=True, env=environ | {"PYTHONIOENCODING": encoding},
    )  # fmt: skip


@pytest.fixture
def node(serve):
    """Return a function that starts a node, which responds to every request with one body."""
    return lambda body: serve({r"(GET|POST|DELETE) .*": (200, body)})


def test_version() -> None:
    assert dss("--version").stdout.decode() == f"dss {__version__}\n"


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize(
    "words",
    [
        ("cache", "set", b"k", b"caf\xe9"),
        ("cache", "get", b"caf\xe9"),
        ("lock", "show", b"caf\xe9"),
        ("lock", "run", b"caf\xe9", "--", "true"),
        ("queue", "send", "q", b"good", b"caf\xe9"),
        ("queue", "receive", b"caf\xe9"),
    ],
)
def test_argument_that_is_not_utf8__one_line_error(
    words: tuple[str | bytes, ...], encoding: str
) -> None:
    done = dss(*words, encoding=encoding)
    assert done.returncode == 2
    assert (
        done.stderr == b"'caf\\xe9' is not valid UTF-8: names, keys and values must be UTF-8 text\n"
    )


def test_ascii_locale__arguments_are_decoded_as_utf8(node) -> None:
    server = node({"name": "x"})
    environ = {"LC_ALL": "POSIX", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    words = ("queue", "stats", "caf\u00e9", "--endpoints", server.url)
    done = subprocess.run([sys.executable, "-m", "dss.cli.main", *words], env=os.environ | environ)
    assert done.returncode == 0
    assert server.requests[0] == ("GET /v1/queues/caf%C3%A9/stats", None)


@pytest.mark.slow
@pytest.mark.smoke
def test_undecodable_standard_input__one_line_error() -> None:
    done = dss("queue", "send", "q", "-", given=b"caf\xe9")
    expected = (
        b"line 1 of standard input is not UTF-8 text: convert it first, for example with "
        b"iconv -f ITS_ENCODING -t UTF-8; line 1 and all later lines were not sent\n"
    )
    assert (done.returncode, done.stderr) == (2, expected)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_output_that_the_terminal_cannot_encode__is_still_valid_json(node, encoding: str) -> None:
    server = node({"name": "caf\u00e9 \u2026 \U0001f512"})
    words = ("queue", "stats", "x", "--json", "--endpoints", server.url)
    done = dss(*words, encoding=encoding)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.decode(encoding)) == {"name": "caf\u00e9 \u2026 \U0001f512"}


@pytest.mark.slow
@pytest.mark.smoke
def test_up_with_a_port_taken__suggestion_keeps_what_was_typed(node, tmp_path: Path) -> None:
    server = node({})
    port = server.server_address[1]
    data = str(tmp_path / "my data")
    done = dss("up", f"--data-dir={data}", "--lock", "1", "--base", str(port - 1))
    other = port - 1 + 10_000 if port + 12_999 < 65_536 else 18_000
    expected = f"Stop it, or run: dss up --lock 1 --data-dir '{data}' --base-port {other}\n"
    assert done.stderr.decode().endswith(expected)


@pytest.mark.slow
@pytest.mark.smoke
def test_up_with_an_even_number_of_lock_nodes__suggests_a_corrected_command() -> None:
    done = dss("up", "--lock", "2", "--queue", "1", "--data-dir", "x")
    assert done.returncode == 78
    assert done.stderr.startswith(b"--lock 2: expected an odd number")
    assert done.stderr.endswith(b"Try: dss up --lock 3 --queue 1 --data-dir x\n")


def test_acquire__suggested_release_command_keeps_the_endpoints(node) -> None:
    server = node({"session": "s" * 32, "token": 7})
    done = dss("lock", "acquire", "a b", "--endpoints", server.url)
    last = done.stdout.decode().splitlines()[-1]
    session = "s" * 32
    assert last == (
        f"to release it: dss lock release 'a b' --session {session} --token 7 "
        f"--endpoints {server.url}"
    )

"""`dss tokens create` makes tokens that a node accepts, and never damages the token file."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dss.cli.cluster.tokens import _add_to_file
from dss.cli.main import main
from dss.server.api.common.auth import Guard
from dss.server.config.tokens import parse_tokens
from helpers.inputs.token_specs import token_entry


def test_file__gains_one_entry_per_token_and_never_the_token(tmp_path, capsys):
    path = tmp_path / "tokens.json"
    scope = ["--allow", "queue.send,lock.*=a=b/", "--days", "2"]
    for arguments in (["ops", "--role", "admin"], ["app", *scope]):
        assert main(["tokens", "create", *arguments, "--file", str(path)]) == 0
    values = capsys.readouterr().out.split()
    guard = Guard(parse_tokens(path.read_text())[0])
    ops, app = (guard.authenticate(f"Bearer {value}") for value in values)
    assert (ops.name, ops.role, ops.scope, ops.until) == ("ops", "admin", None, None)
    assert (app.role, app.scope.prefixes["lock.acquire"]) == ("client", ("a=b/",))
    assert round((app.until_s - time.time()) / 86_400) == 2
    assert not any(value in path.read_text() for value in values)


def test_without_a_file__prints_the_token_and_its_entry(capsys):
    assert main(["tokens", "create", "app", "--until", "2930-01-31T00:00:00Z", "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    guard = Guard(parse_tokens(json.dumps([printed["entry"]]))[0])
    assert guard.authenticate(f"Bearer {printed['token']}").until.year == 2930


GOOD = json.dumps([{"name": "ops", "role": "admin", "sha256": 64 * "0"}])


@pytest.mark.parametrize(
    ("content", "arguments", "code", "message"),
    [
        (GOOD, ["ops"], 2, 'the name "ops" appears twice'),
        (GOOD, ["app", "--allow", "queue.send"], 2, "expected ACTION,…=PREFIX"),
        (GOOD, ["app", "--allow", "send=a/"], 2, "unknown action"),
        (GOOD, ["app", "--until", "soon"], 2, "must be a time"),
        (GOOD, ["app", "--until", "2020-01-31T00:00:00Z"], 2, "is in the past"),
        (GOOD[:-1], ["app"], 78, "line 1"),
    ],
)
def test_bad_input__leaves_the_file_alone(tmp_path, capsys, content, arguments, code, message):
    path = tmp_path / "tokens.json"
    path.write_text(content)
    assert main(["tokens", "create", *arguments, "--file", str(path)]) == code
    out, error = capsys.readouterr()
    assert (out, path.read_text()) == ("", content)
    assert message in error


def test_full_disk__leaves_the_file_as_it_was(tmp_path, capsys):
    resource = pytest.importorskip("resource")
    path = tmp_path / "tokens.json"
    path.write_text(GOOD)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(GOOD) + 10, limits[1]))
    try:
        code = main(["tokens", "create", "app", "--file", str(path)])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (code, capsys.readouterr().out, path.read_text()) == (78, "", GOOD)


def test_concurrent_commands__each_add_their_entry(tmp_path):
    pytest.importorskip("fcntl")
    path, names = tmp_path / "tokens.json", [f"app-{number}" for number in range(40)]
    entries = [token_entry(name) for name in names]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(partial(_add_to_file, path), entries))
    assert {token.name for token in parse_tokens(path.read_text())[0]} == set(names)

"""Compares `dss config check --env-file` with the real `docker compose config`, which needs no
engine.

A node receives the values that Compose parses from the file, so the check must accept a file
exactly when a node accepts those values. The exception is a file that is not UTF-8, which the check
always refuses.
"""

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from dss.deploy.stack import check_env_file
from dss.server.config.config import check
from dss.server.config.envfile import read_env_file
from helpers.inputs.envfile_cases import SHELL, VALUES

pytestmark = pytest.mark.compose

ROOT = Path(__file__).parents[2]
EXAMPLE = (ROOT / ".env.example").read_text()


def configured(file: Path, env_file: Path, shell: dict[str, str]) -> dict[str, dict[str, str]]:
    """Return the environment that Compose gives each service, or {} if Compose rejects the file."""
    result = subprocess.run(
        ["docker", "compose", "-f", str(file), "--env-file", str(env_file),
         "config", "--format", "json"],
        capture_output=True, text=True, timeout=60,
        env={"PATH": os.environ["PATH"], "HOME": os.environ.get("HOME", "/"), **shell},
    )  # fmt: skip
    assert "is not a docker command" not in result.stderr, "Docker's Compose plugin is missing"
    if result.returncode:
        return {}
    return {
        name: {key: str(value).replace("$$", "$") for key, value in found["environment"].items()}
        for name, found in json.loads(result.stdout)["services"].items()
        if "environment" in found
    }


def test_values__match_what_compose_parses(tmp_path: Path) -> None:
    compose_file, env_file = tmp_path / "compose.yml", tmp_path / ".env"
    compose_file.write_text('services: {a: {image: x, environment: {A: "${A-}"}}}')
    for text, value in VALUES:
        env_file.write_bytes(f"B=bee\nEMPTY=\n{text}\n".encode())
        found = configured(compose_file, env_file, SHELL)
        assert found["a"]["A"] == value, text


def line(text: str) -> Callable[[str], bytes]:
    """Return a function that replaces one variable's line of the example file with `text`."""
    name = text.partition("=")[0]

    def write(example: str) -> bytes:
        lines = example.splitlines()
        at = next(at for at, old in enumerate(lines) if old.startswith(f"{name}="))
        return "\n".join([*lines[:at], text, *lines[at + 1 :], ""]).encode()

    return write


CASES: dict[str, tuple[Callable[[str], bytes], dict[str, str], bool]] = {
    "as it is": (str.encode, {}, True),
    "byte order mark": (lambda text: text.encode("utf-8-sig"), {}, True),
    "Windows line ends": (lambda text: text.replace("\n", "\r\n").encode(), {}, True),
    "old Mac line ends": (lambda text: text.replace("\n", "\r").encode(), {}, False),
    "no last line end": (lambda text: text.rstrip("\n").encode(), {}, True),
    "UTF-16": (lambda text: text.encode("utf-16"), {}, False),
    "blanks around": (lambda text: text.replace("=", " = ", 3).encode(), {}, True),
    "space before a comment": (line("PARTITIONS=32 # parts"), {}, True),
    "tab before a comment": (line("PARTITIONS=32\t# parts"), {}, False),
    "tab and space before a comment": (line("PARTITIONS=32\t # parts"), {}, True),
    "curly quotes": (line("LOG_LEVEL=\u201cinfo\u201d"), {}, False),
    "a bad value": (line("PARTITIONS=abc"), {}, False),
    "a bad value that does not count": (line("PARTITIONS=abc"), {"PARTITIONS": "16"}, True),
    "a bad value of the shell": (str.encode, {"PARTITIONS": "abc"}, False),
    "an empty value of the shell": (str.encode, {"RAFT_PEERS": ""}, False),
    "a list between single quotes": (line("QUEUE_NODES='[]'"), {}, True),
    "a list between double quotes": (line('CACHE_PEERS="[{"id": "cache-1"}]"'), {}, False),
    "a level in capitals": (line("LOG_LEVEL=WARN"), {}, True),
}


@pytest.mark.parametrize("case", CASES)
def test_check__agrees_with_what_compose_gives_a_node(case: str, tmp_path: Path) -> None:
    write, shell, good = CASES[case]
    env_file = tmp_path / ".env"
    env_file.write_bytes(write(EXAMPLE))
    given = configured(ROOT / "docker/docker-compose.yml", env_file, shell).get("lock-1", {})
    assert (bool(given) and check(given) == []) is good, check(given)
    try:
        found = check_env_file(read_env_file(env_file, shell), shell)
    except ValueError:
        assert not good
        return
    # Only the check knows the containers: Compose starts queue nodes even if the list has none.
    found = [problem for problem in found if not problem.message.startswith("lacks ")]
    assert (found == []) is good, found


def test_latin_1_in_a_comment__compose_accepts_it_and_the_check_asks_for_utf_8(
    tmp_path: Path,
) -> None:
    env_file = tmp_path / ".env"
    env_file.write_bytes(b"# caf\xe9\n" + EXAMPLE.encode())
    assert "lock-1" in configured(ROOT / "docker/docker-compose.yml", env_file, {})
    with pytest.raises(ValueError, match="Save it as UTF-8"):
        read_env_file(env_file)


@pytest.mark.parametrize(
    ("password", "given"),
    [("abcdefgh$ijklmnop", None), ("abcdefgh$$ijklmnop", "abcdefgh$ijklmnop"),
     ("'abcdefgh$ijklmnop'", "abcdefgh$ijklmnop"), ("abcd$1", "abcd$1")],
)  # fmt: skip
def test_dollar_in_a_password__check_agrees_with_what_grafana_receives(
    password: str, given: str | None, tmp_path: Path
) -> None:
    """`given` is None if Compose drops part of the password, which the check must report."""
    env_file = tmp_path / ".env"
    env_file.write_bytes(line(f"GRAFANA_ADMIN_PASSWORD={password}")(EXAMPLE))
    grafana = configured(ROOT / "docker/docker-compose.yml", env_file, {})["grafana"]
    env = read_env_file(env_file)
    if given is None:
        assert grafana["GF_SECURITY_ADMIN_PASSWORD"] == "abcdefgh"
        [problem] = check_env_file(env)
        assert "$ijklmnop is not set" in str(problem)
    else:
        assert grafana["GF_SECURITY_ADMIN_PASSWORD"] == given
        assert env.values["GRAFANA_ADMIN_PASSWORD"] == given
        assert check_env_file(env) == []

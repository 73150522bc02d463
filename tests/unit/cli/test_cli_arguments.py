"""Arguments of the `dss` command: words after `--`, sizes, and long waits."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dss.base.limits import WAIT_MS_MAX
from dss.cli.main import build_parser, main
from helpers.fakes.http_node import Node, dss


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("queue send q a -- b", {"body": ["a", "b"]}),
        ("queue send q a --key k -- -x -- --json", {"body": ["a", "-x", "--", "--json"]}),
        ("queue send -- -q -", {"queue": "-q", "body": ["-"]}),
        ("queue redrive q --to r -- 0-1", {"id": ["0-1"], "to": "r"}),
        ("cache set -- -k --", {"key": "-k", "value": "--"}),
        ("cache incr k --ttl 5 -- -3", {"by": -3, "ttl": 5}),
        ("cache delete-many a -- -b", {"keys": ["a", "-b"]}),
        ("status --json --", {"json": True}),
        ("lock run n -- ls -- -l --json", {"command_line": ["ls", "--", "-l", "--json"]}),
    ],
)
def test_words_after_two_dashes__are_arguments(line: str, expected: dict[str, Any]) -> None:
    parsed = vars(build_parser().parse_args(line.split()))
    assert {name: parsed[name] for name in expected} == expected


def test_body_after_two_dashes__is_sent(serve: Callable[..., Node]) -> None:
    results = {"results": [{"ok": True, "id": "0-1"}, {"ok": True, "id": "0-2"}]}
    node = serve({"POST /v1/queues/q/messages": (200, results)})
    assert dss(node, "queue", "send", "q", "a", "--", "-b") == 0
    assert [body for _, body in node.requests] == [{"messages": [{"body": "a"}, {"body": "-b"}]}]


def test_surplus_word_after_two_dashes__is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["cache", "get", "a", "--", "-b"])
    assert "unrecognized arguments: -b." in capsys.readouterr().err


@pytest.mark.parametrize(
    ("typed", "sent"),
    [("1000", 1_000), ("64MiB", 64 << 20), ("64Mi", 64 << 20), ("1.5 GB", 1_500_000_000),
     ("2kb", 2_000), ("7B", 7), ("", None)],
)  # fmt: skip
def test_max_bytes__is_sent_in_bytes(
    serve: Callable[..., Node], typed: str, sent: int | None
) -> None:
    node = serve({"PATCH /v1/queues/jobs": (200, {"name": "jobs"})})
    assert dss(node, "queue", "create", "jobs", "--max-bytes", typed) == 0
    assert node.requests == [("PATCH /v1/queues/jobs", {"max_bytes": sent})]


@pytest.mark.parametrize("typed", ["0", "-1", "1.5", "1,5GB", "MiB", "1iB", "1e9", "9" * 30])
def test_invalid_max_bytes__is_rejected(capsys: pytest.CaptureFixture[str], typed: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["queue", "create", "jobs", f"--max-bytes={typed}"])
    assert "expected a size such as" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("settings", "row"),
    [
        ({"max_bytes": 64 << 20}, "max bytes 67108864"),
        ({"max_bytes": None}, "max bytes -"),
        ({}, ""),
    ],
)
def test_show__lists_max_bytes_if_the_node_has_it(
    serve: Callable[..., Node],
    capsys: pytest.CaptureFixture[str],
    settings: dict[str, Any],
    row: str,
) -> None:
    views = {"GET .*/stats": (200, {"dead": 0}), "GET .*/consumers": (200, {"items": []})}
    node = serve(views | {"GET /v1/queues/jobs": (200, settings)})
    assert dss(node, "queue", "show", "jobs") == 0
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert "".join(each for each in rows if each.startswith("max bytes")) == row


def test_receive_with_a_wait_beyond_the_nodes_limit__polls_until_a_message_comes(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    batches = iter([[], [], [{"id": "0-1", "body": "late", "receipt": "0-1-1"}]])
    node = serve({"POST .*/receive": lambda _: (200, {"messages": next(batches)})})
    assert dss(node, "queue", "receive", "jobs", "--wait", "600") == 0
    assert "late" in capsys.readouterr().out
    assert [body["wait_ms"] for _, body in node.requests] == [WAIT_MS_MAX] * 3


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("cache sett k v", "Did you mean: dss cache set"),
        ("queue lst", "Did you mean: dss queue list"),
        ("queue rm jobs", "Did you mean: dss queue delete"),
        ("lock ls", "Did you mean: dss lock list"),
        ("cache put k v", "Did you mean: dss cache set"),
        ("cache put-many k v", "Did you mean: dss cache set-many"),
        ("cache rm k", "Did you mean: dss cache delete-many"),
        ("queue recieve jobs", "Did you mean: dss queue receive"),
        ("--endpoints http://127.0.0.1:1 status", "dss COMMAND --endpoints http://127.0.0.1:1"),
        ("frobnicate", "Try: dss --help"),
    ],
)
def test_unknown_command__gets_a_hint(
    capsys: pytest.CaptureFixture[str], line: str, hint: str
) -> None:
    with pytest.raises(SystemExit, match="2"):
        build_parser().parse_args(line.split())
    assert capsys.readouterr().err.endswith(f"{hint}\n")


@pytest.mark.parametrize("command", ["up", "queue list"])
def test_unknown_option__points_to_the_help_of_its_command(capsys, command):
    with pytest.raises(SystemExit, match="2"):
        main([*command.split(), "--datadir=x"])
    assert capsys.readouterr().err.endswith(f"Try: dss {command} --help\n")


def test_missing_env_file__the_example_is_suggested_only_where_it_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for hint in ("", ". Create it: cp .env.example .env"):
        assert main(["config", "check", "--env-file", ".env"]) == 78
        assert capsys.readouterr().err == f".env does not exist{hint}\n"
        (tmp_path / ".env.example").touch()

"""The `dss` command against a fake node: request paths and bodies, exit codes, and output."""

import io
import json
import os
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dss.cli.cluster import status as cluster
from dss.cli.common.http import HttpClient
from dss.cli.common.live import LiveOutput
from dss.cli.common.output import BAD, GOOD, Output, Styled, duration, style_of
from dss.cli.main import main
from helpers.fakes.http_node import Node, Reply, dss
from helpers.marks import linux_only

LOCKS: dict[str, Any] = {
    "POST /v1/sessions": (201, {"session": "s1", "ttl_ms": 1000}),
    "POST /v1/sessions/s1/keepalive": (200, {"session": "s1", "ttl_ms": 1000}),
    "DELETE /v1/sessions/s1": (204, b""),
    "POST /v1/locks/a%2Fb/acquire": (
        200,
        {"token": 7, "mode": "exclusive", "expires_in_ms": 1000},
    ),
    "POST /v1/locks/a%2Fb/release": (200, {}),
}


@pytest.mark.slow
@pytest.mark.smoke
def test_hanging_node__times_out_and_is_tried_last_afterwards(
    serve: Callable[..., Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dss.cli.common.http._READ_TIMEOUT_S", 2.0)
    node = serve({"GET .*": (200, {"nodes": []})})
    with socket.create_server(("127.0.0.1", 0)) as hangs:
        hangs.settimeout(1)
        client = HttpClient([f"http://127.0.0.1:{hangs.getsockname()[1]}", node.url])
        for role, path in (("any", "/v1/cluster"), ("lock", "/v1/locks"), ("cache", "/v1/cache")):
            assert client.request(role, "GET", path).endpoint == node.url
        hangs.accept()[0].close()
        hangs.settimeout(0.05)
        with pytest.raises(TimeoutError):
            hangs.accept()


def test_run_without_dashes__suggests_the_correct_syntax(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["lock", "run", "demo", "echo", "hi"])
    assert ended.value.code == 2
    assert "dss lock run demo -- echo hi" in capsys.readouterr().err
    with pytest.raises(SystemExit):
        main(["lock", "run", "demo", "--waits", "5", "--", "echo", "hi"])
    assert "unrecognized arguments: --waits 5" in capsys.readouterr().err


def test_acquire__creates_a_session_and_encodes_the_name(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = serve(LOCKS)
    assert dss(node, "lock", "acquire", "a/b", "--json", "--wait", "2", "--ttl", "60") == 0
    assert json.loads(capsys.readouterr().out) == {
        "name": "a/b", "session": "s1", "token": 7, "mode": "exclusive", "expires_in_ms": 1000,
    }  # fmt: skip
    (_, opened), (_, acquired) = node.requests
    assert opened["ttl_ms"] == 60_000
    assert opened["name"].endswith(f":{os.getpid()}")
    assert acquired["session"] == "s1"
    assert 1900 <= acquired["wait_ms"] <= 2000


def test_lock_show__holders_then_waiters(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    lock = {
        "name": "a", "state": "held", "mode": "exclusive", "token": 7, "waiting": 3,
        "holders": [
            {"session": "s1", "owner": "", "label": "w-1", "token": 7, "held_ms": 12_000,
             "process": "web:9"}
        ],
        "waiters": [
            {"session": "s2", "owner": "", "label": "w-2", "mode": "shared", "position": 1,
             "waiting_ms": 300, "gives_up_in_ms": 1}
        ],
    }  # fmt: skip
    node = serve({"GET /v1/locks/a": (200, lock)})
    assert dss(node, "lock", "show", "a") == 0
    _, holds, waits, more = capsys.readouterr().out.splitlines()
    assert holds.split() == ["holder", "w-1", "s1", "exclusive", "7", "12", "s", "web:9"]
    assert waits.split() == ["waiter", "1", "w-2", "s2", "shared", "-", "300", "ms", "-"]
    assert more == "and 2 more waiting"


def test_lock_list__reads_every_page(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    item = {"name": "a", "mode": "exclusive", "token": 7, "holder": "w-1", "holders": 2,
            "held_ms": 500, "waiting": 1}  # fmt: skip
    node = serve(
        {
            r"GET /v1/locks\?limit=1000": (200, {"items": [item], "next": "a"}),
            r"GET /v1/locks\?limit=1000&cursor=a": (200, {"items": [item], "next": None}),
        }
    )
    assert dss(node, "lock", "list") == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 3
    assert "w-1 and 1 more" in lines[1]


def test_lock_busy__exit_75_and_the_session_is_closed(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    busy = (409, {"code": "lock_timeout", "detail": 'lock "a/b": not granted within 0 s'})
    node = serve({**LOCKS, "POST /v1/locks/a%2Fb/acquire": busy})
    assert dss(node, "lock", "acquire", "a/b") == 75
    assert capsys.readouterr().err == 'lock "a/b": not granted within 0 s\n'
    assert node.requests[-1][0] == "DELETE /v1/sessions/s1"


def test_lock_is_held_by_the_given_session__the_error_names_the_option(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = serve({"POST /v1/locks/a/acquire": (409, {"code": "already_held", "detail": "held"})})
    assert dss(node, "lock", "acquire", "a", "--session", "s1") == 1
    assert "omit --session" in capsys.readouterr().err


@pytest.mark.parametrize("session", ["0123abcd", "0123abcd…"])
@pytest.mark.parametrize("verb", ["release", "acquire"])
def test_short_session_id__is_reported_as_short_and_not_as_expired(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str], session: str, verb: str
) -> None:
    ended = {"code": "session_expired", "detail": "session 0123abcd… has ended"}
    node = serve({f"POST /v1/locks/a/{verb}": (409, ended)})
    token = ["--token", "7"] if verb == "release" else []
    assert dss(node, "lock", verb, "a", "--session", session, *token) == 2
    output = capsys.readouterr().err
    assert f"--session {session} is a short id, the first 8 characters" in output
    assert "ended" not in output
    assert dss(node, "lock", verb, "a", "--session", "0123abcd" * 4, *token) == 1
    assert "has ended" in capsys.readouterr().err


def test_node_of_another_role__the_next_endpoint_is_tried(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    other, right = serve({}), serve({"GET /v1/ring": (200, {"epoch": 3, "nodes": []})})
    both = f"http://127.0.0.1:1,{other.url},{right.url}"
    assert main(["ring", "--endpoints", both, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["epoch"] == 3


def test_only_a_lock_node_known__the_cluster_list_names_the_queue_node(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    queue = serve({"GET /v1/queues/jobs/stats": (200, {"ready": 4})})
    listed = {"nodes": [{"id": "queue-1", "role": "queue", "url": queue.url}]}
    lock = serve({"GET /v1/cluster": (200, listed)})
    assert dss(lock, "queue", "stats", "jobs", "--json") == 0
    assert json.loads(capsys.readouterr().out) == {"ready": 4}


def test_no_node_reachable__exit_69_with_a_hint(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["lock", "list", "--endpoints", "http://127.0.0.1:1"]) == 69
    error = capsys.readouterr().err
    assert error.count("\n") == 1
    assert "connection refused" in error
    assert "dss up" in error


def test_no_quorum__exit_75(serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]) -> None:
    reply = (503, {"code": "no_quorum", "detail": "no leader", "retry_after_ms": 300})
    assert dss(serve({"GET /v1/locks.*": reply}), "lock", "list", "--json") == 75
    assert json.loads(capsys.readouterr().err) == {"code": "no_quorum", "message": "no leader"}


@pytest.mark.parametrize(
    "arguments",
    [
        ["lock"],
        ["lock", "acquire"],
        ["up", "--lock", "0"],
        ["up", "--base-port", "99999"],
        ["lock", "run", "x", "--ttl", "soon"],
        ["lock", "run", "x"],
        ["ring", "--endpoints", "localhost:8001"],
    ],
)
def test_wrong_usage__exit_2_and_one_line(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        code: object = main(arguments)
    except SystemExit as exit_:
        code = exit_.code
    assert code == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_run__token_in_the_environment_and_the_commands_exit_code(
    serve: Callable[..., Node], capfd: pytest.CaptureFixture[str]
) -> None:
    node = serve(LOCKS)
    code = dss(node, "lock", "run", "a/b", "--", "sh", "-c", "echo $DSS_LOCK_TOKEN; exit 5")
    assert code == 5
    assert capfd.readouterr().out == "7\n"
    assert node.requests[-1][0] == "DELETE /v1/sessions/s1"


@pytest.mark.slow
@pytest.mark.smoke
def test_run__keeps_the_session_alive(serve: Callable[..., Node], tmp_path: Path) -> None:
    """The command ends once the session has been kept alive twice."""
    renewals: list[Any] = []

    def keepalive(body: Any) -> Reply:
        renewals.append(body)
        if len(renewals) == 2:
            (tmp_path / "end").touch()
        return 200, {}

    node = serve({**LOCKS, "POST /v1/sessions/s1/keepalive": keepalive})
    waits = f"while [ ! -e {tmp_path}/end ]; do sleep 0.05; done"
    assert dss(node, "lock", "run", "a/b", "--ttl", "3", "--", "sh", "-c", waits) == 0


def test_session_ends_under_run__command_stopped_exit_75(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    gone = (404, {"code": "not_found", "detail": "session s1 has ended"})
    node = serve({**LOCKS, "POST /v1/sessions/s1/keepalive": gone})
    assert dss(node, "lock", "run", "a/b", "--ttl", "3", "--", "sleep", "30") == 75
    assert (
        'lock "a/b" was lost (session s1 has ended): sleep was stopped' in capsys.readouterr().err
    )


def test_no_quorum_under_run__command_stopped_when_the_ttl_is_over(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    lost = (503, {"code": "no_quorum", "detail": "no leader"})
    node = serve({**LOCKS, "POST /v1/sessions/s1/keepalive": lost})
    assert dss(node, "lock", "run", "a/b", "--ttl", "0.5", "--", "sleep", "30") == 75
    assert "no lock node has confirmed its session in time" in capsys.readouterr().err


def test_command_missing__exit_127_and_the_lock_is_released(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = serve(LOCKS)
    assert dss(node, "lock", "run", "a/b", "--", "/no/such/command") == 127
    assert "command not found" in capsys.readouterr().err
    assert node.requests[-1][0] == "DELETE /v1/sessions/s1"


def test_send_to_a_new_queue__creates_it_first(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    made: list[bool] = []

    def create(_: Any) -> Reply:
        made.append(True)
        return 201, {"name": "jobs"}

    def send(_: Any) -> Reply:
        results = {"results": [{"ok": True, "id": "0-1"}, {"ok": True, "id": "0-2"}]}
        return (200, results) if made else (404, {"code": "unknown_queue", "detail": "no"})

    node = serve({"PATCH /v1/queues/jobs": create, "POST /v1/queues/jobs/messages": send})
    assert dss(node, "queue", "send", "jobs", '{"id": 1}', "plain text", "--key", "k") == 0
    assert capsys.readouterr().out == "sent 0-1\nsent 0-2\n"
    bodies = [{"body": {"id": 1}, "key": "k"}, {"body": "plain text", "key": "k"}]
    assert node.requests[-1][1] == {"messages": bodies}


def test_one_of_several_messages_rejected__prints_the_sent_ids_and_the_error(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    def send(body: Any) -> Reply:
        if "messages" in body or body["body"] == 2:  # only a single send identifies the bad one
            return 422, {"code": "invalid", "detail": "too old"}
        return 201, {"id": f"0-{body['body']}"}

    node = serve({"POST /v1/queues/jobs/messages": send})
    assert dss(node, "queue", "send", "jobs", "1", "2", "3") == 2
    output = capsys.readouterr()
    assert output.out == "sent 0-1\n"
    assert "too old" in output.err

    full = {"ok": False, "status": 429, "code": "queue_full", "message": "no room"}
    results = {"results": [{"ok": True, "id": "0-1"}, full]}
    node = serve({"POST /v1/queues/jobs/messages": lambda _: (200, results)})
    assert dss(node, "queue", "send", "jobs", "1", "2") != 0
    output = capsys.readouterr()
    assert output.out == "sent 0-1\n"
    assert "no room" in output.err


def test_send_of_no_lines__an_empty_list_of_results(
    serve: Callable[..., Node], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO())))
    assert dss(serve({}), "queue", "send", "jobs", "-", "--json") == 0
    assert json.loads(capsys.readouterr().out) == {"results": []}


def test_create__sends_only_what_is_given(serve: Callable[..., Node]) -> None:
    node = serve({"PATCH /v1/queues/jobs": (200, {"name": "jobs"})})
    assert dss(node, "queue", "create", "jobs", "--max-length", "5") == 0
    assert node.requests == [("PATCH /v1/queues/jobs", {"max_length": 5})]


def test_release__by_receipt_and_with_the_remedy_at_an_older_node(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    done = (200, {"results": [{"ok": True}]})
    node = serve({"POST /v1/queues/jobs/release": done})
    assert dss(node, "queue", "release", "jobs", "r1") == 0
    assert capsys.readouterr().out == "released 1 of 1\n"
    unknown = (404, {"code": "unknown_route", "detail": "no route POST /v1/queues/jobs/release"})
    node = serve({"POST .*/release": unknown, "POST .*/nack": done})
    assert dss(node, "queue", "release", "jobs", "r1") == 1
    assert "upgrade the nodes first" in capsys.readouterr().err


def test_receive_and_ack__by_receipt(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    message = {"id": "0-1", "receipt": "r1", "body": {"id": 1}, "deliveries": 1, "token": 5}
    node = serve(
        {
            "POST /v1/queues/jobs/receive": (200, {"messages": [message]}),
            "POST /v1/queues/jobs/ack": (200, {"results": [{"ok": True}]}),
        }
    )
    assert dss(node, "queue", "receive", "jobs", "--max", "5", "--ack") == 0
    header, row = capsys.readouterr().out.splitlines()
    assert header.split() == ["id", "deliveries", "body", "receipt"]
    assert row.split() == ["0-1", "1", '{"id":', "1}", "r1"]
    assert node.requests[-1][1] == {"receipts": ["r1"]}


def test_receive_and_ack_into_a_closed_pipe__not_acknowledged(
    serve: Callable[..., Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    message = {"id": "0-1", "receipt": "r1", "body": 1, "deliveries": 1}
    node = serve(
        {
            "POST .*/receive": (200, {"messages": [message]}),
            "POST .*/ack": (200, {"results": [{"ok": True}]}),
        }
    )
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as out:
        monkeypatch.setattr(sys, "stdout", out)
        assert dss(node, "queue", "receive", "jobs", "--ack") == 1
    assert [line for line, _ in node.requests] == ["POST /v1/queues/jobs/receive"]


@pytest.mark.slow
@pytest.mark.smoke
@linux_only
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("words", [("list",), ("list", "--json"), ("tail", "jobs")])
def test_full_disk_behind_standard_output__one_line_and_exit_1(
    serve: Callable[..., Node], words: tuple[str, ...], unbuffered: str
) -> None:
    message = {"id": "0-1", "state": "ready", "age_ms": 1, "body": 1}
    node = serve({"GET .*/messages.*": (200, {"items": [message]}), "GET .*": (200, {"items": []})})
    command = [sys.executable, "-m", "dss.cli.main", "queue", *words, "--endpoints", node.url]
    env = {**os.environ, "PYTHONUNBUFFERED": unbuffered}
    with open("/dev/full", "w") as full:
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, env=env)
        both = subprocess.run(command, stdout=full, stderr=full, env=env)
    assert (done.returncode, both.returncode) == (1, 1)
    [line] = done.stderr.splitlines()
    assert "cannot write to standard output: No space left on device" in line


def test_stale_receipt__exit_1_with_the_nodes_message(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    stale = {"results": [{"ok": False, "code": "stale_receipt", "message": "receipt r1 is stale"}]}
    node = serve({"POST /v1/queues/jobs/ack": (200, stale)})
    assert dss(node, "queue", "ack", "jobs", "r1") == 1
    assert "receipt r1 is stale" in capsys.readouterr().err


def test_cache_set_and_get__raw_bytes_and_version(
    serve: Callable[..., Node], capfd: pytest.CaptureFixture[str]
) -> None:
    node = serve({r"PUT /v1/cache/k\?ttl_ms=1500": (200, {}), "GET /v1/cache/k": (200, b"42")})
    assert dss(node, "cache", "set", "k", "42", "--ttl", "1.5") == 0
    assert node.requests[0][1] == b"42"
    assert dss(node, "cache", "get", "k") == 0
    assert capfd.readouterr().out == '"k" written, version 7\n42'


def test_cache_set__conditions_and_tags(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = serve({r"PUT /v1/cache(/k|:value)(\?.*)?": (200, {})})
    assert dss(node, "cache", "set", "k", "1", "--tag", "a/b", "--tag", "c") == 0
    assert node.requests[-1][0] == "PUT /v1/cache/k?tag=a%2Fb&tag=c"
    for version, sent in (("17", ("If-Match", '"17"')), ("0", ("If-None-Match", "*"))):
        assert dss(node, "cache", "set", "k", "1", "--if-version", version) == 0
        assert sent in node.headers.items()


def test_cache_list__all_pages_in_order_and_each_key_once(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = serve(
        {
            r"GET /v1/cache:keys\?prefix=p%2F": (200, {"keys": ["p/b", "p/a"], "next": "17"}),
            r"GET /v1/cache:keys\?prefix=p%2F&after=17": (200, {"keys": [], "next": "4"}),
            r"GET /v1/cache:keys\?prefix=p%2F&after=4": (200, {"keys": ["p/b"], "next": None}),
        }
    )
    assert dss(node, "cache", "list", "p/") == 0
    assert capsys.readouterr().out.split() == ["key", "p/a", "p/b"]
    assert dss(node, "cache", "list", "p/", "--json") == 0
    assert json.loads(capsys.readouterr().out) == {"keys": ["p/a", "p/b"]}


def test_cache_incr_and_touch(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = serve(
        {
            "POST /v1/cache:incr": (200, {"value": -2, "version": 9}),
            "POST /v1/cache:touch": (200, {"version": 9}),
        }
    )
    assert dss(node, "cache", "incr", "n") == 0
    assert dss(node, "cache", "incr", "n", "-3", "--ttl", "60", "--ttl-from", "created") == 0
    assert dss(node, "cache", "touch", "n", "--ttl", "60") == 0
    assert dss(node, "cache", "touch", "n") == 0
    assert capsys.readouterr().out.splitlines() == [
        "-2", "-2", '"n" expires in 60 s', '"n" no longer expires',
    ]  # fmt: skip
    assert [body for _, body in node.requests] == [
        {"key": "n", "delta": 1},
        {"key": "n", "delta": -3, "ttl_ms": 60_000, "ttl_from": "created"},
        {"key": "n", "ttl_ms": 60_000},
        {"key": "n", "ttl_ms": None},
    ]


def test_cache_delete_many__by_key_prefix_or_tag(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    def page(body: Any) -> Reply:
        return 200, {"deleted": 2, "next": None if body["after"] else "17"}

    results = [{"ok": True, "key": "a"}, {"ok": False, "key": "b", "code": "not_found"}]
    node = serve(
        {
            "POST /v1/cache:delete": (200, {"results": results}),
            "POST /v1/cache:delete-prefix": page,
            "POST /v1/cache:forget": (200, {}),
        }
    )
    assert dss(node, "cache", "delete-many", "a", "b") == 0
    assert dss(node, "cache", "delete-many", "--prefix", "") == 0
    assert dss(node, "cache", "delete-many", "--tag", "t", "--tag", "u") == 0
    assert capsys.readouterr().out.splitlines() == [
        "1 deleted", "4 deleted", "invalidated all values tagged t or u",
    ]  # fmt: skip
    for words in ([], ["a", "--tag", "t"], ["--prefix", "", "--tag", "t"]):
        assert dss(node, "cache", "delete-many", *words) == 2
    results[1] |= {"code": "home_unavailable", "message": "its home is away"}
    assert dss(node, "cache", "delete-many", "a", "b") == 1
    assert "its home is away" in capsys.readouterr().err


def test_cache_line__as_every_node_sees_it(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    def view(node: str, state: str) -> Reply:
        return 200, {"node": node, "state": state, "version": 2, "home": "cache-1",
                     "owner": None, "sharers": ["cache-1", "cache-2"], "epoch": 1}  # fmt: skip

    other = serve({"GET /v1/cache/k/line": view("cache-1", "S")})
    replies: dict[str, Any] = {"GET /v1/cache/k/line": view("cache-2", "I")}
    queried = serve(replies)
    nodes = [{"id": n, "role": "cache", "url": u} for n, u in
             (("cache-1", other.url), ("cache-2", queried.url))]  # fmt: skip
    replies["GET /v1/cluster"] = (200, {"nodes": nodes})
    assert dss(queried, "cache", "line", "k") == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert rows[1][:4] == ["cache-1", "S", "2", "cache-1"]
    assert rows[2][:4] == ["cache-2", "I", "2", "cache-1"]


def test_not_found__exit_1(serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]) -> None:
    node = serve({"GET /v1/cache/k": (404, {"code": "not_found", "detail": 'no key "k"'})})
    assert dss(node, "cache", "get", "k") == 1
    assert capsys.readouterr().err == 'no key "k"\n'


def test_status__prints_problems_first(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    replies: dict[str, Any] = {
        "GET /readyz": (200, {"ready": True}),
        "GET /v1/raft/status": (
            200,
            {"node_id": "lock-1", "groups": [{"group_id": 1, "role": "leader", "term": 4}]},
        ),
    }
    node = serve(replies)
    down = {"id": "lock-2", "role": "lock", "url": "http://127.0.0.1:1", "up": False,
            "reason": "connection refused"}  # fmt: skip
    me = {"id": "lock-1", "role": "lock", "url": node.url, "up": True}
    replies["GET /v1/cluster"] = (200, {"node_id": "lock-1", "nodes": [me, down]})
    assert dss(node, "status") == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "lock-2: not responding (connection refused)"
    assert lines[1] == "leader lock-1, term 4"
    assert lines[3].split() == ["lock-1", "lock", node.url, "leader", "1"]


@pytest.mark.parametrize("ready_status", [200, 503])
def test_status__names_a_node_that_cannot_catch_up(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str], ready_status: int
) -> None:
    node = serve(
        {
            "GET /readyz": (ready_status, {}),
            "GET /v1/node": (200, {"problems": {"catch_up_stuck": "cannot catch up"}}),
            "GET /v1/raft/status": (200, {"groups": []}),
        }
    )
    listed = [{"id": "queue-3", "role": "queue", "url": node.url}]
    node.replies["GET /v1/cluster"] = (200, {"node_id": "queue-3", "nodes": listed})
    assert dss(node, "status") == 1
    assert "queue-3: cannot catch up" in capsys.readouterr().out.splitlines()


def test_status__reports_missing_replicas(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    def row(partition: int, **more: Any) -> dict[str, Any]:
        return {"partition": partition, "replicas": ["queue-1", "queue-2"], **more}

    led = {1: [row(1), row(2, missing=["queue-2"])], 2: [row(1, missing=["queue-2"]), row(2)]}
    replies: list[dict[str, Any]] = [{}, {}]
    nodes = [serve(each) for each in replies]
    listed = [
        {"id": f"queue-{n}", "role": "queue", "url": node.url} for n, node in enumerate(nodes, 1)
    ]
    for number, each in enumerate(replies, 1):
        leads = {"group_id": 16 + number, "role": "leader", "term": 1, "voters": ["queue-1"]}
        left = {"group_id": 18, "role": "learner", "term": 1, "voters": []}
        status = {"groups": [leads, left], "feature_level": 3}
        each |= {
            "GET /v1/cluster": (200, {"node_id": f"queue-{number}", "nodes": listed}),
            "GET /readyz": (200, {}),
            "GET /v1/raft/status": (200, status),
            "GET /v1/partitions": (200, {"items": led[number]}),
        }
    assert dss(nodes[0], "status", "--json") == 1
    summary = json.loads(capsys.readouterr().out)
    assert "2 of 2 partitions are missing their replica on queue-2" in summary["problems"]
    assert [node["missing_copies"] for node in summary["nodes"]] == [0, 2]
    assert [node["state"] for node in summary["nodes"]] == ["leads 1 of 1 partitions"] * 2


@pytest.mark.parametrize(
    ("queried", "follows", "up", "leader", "code"),
    [
        ("lock-1", "lock-2", True, "lock-2", 0),
        ("lock-1", None, True, None, 1),
        ("lock-1", "lock-2", False, None, 1),
        ("cache-1", None, True, None, 0),
        ("cache-1", None, False, None, 1),
    ],
)
def test_status_through_one_port_forward__reports_that_nodes_view(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str],
    queried: str, follows: str | None, up: bool, leader: str | None, code: int,
) -> None:  # fmt: skip
    unreachable = serve({"GET /v1/cluster": (404, {})})
    listed = [
        {"id": member, "role": member[:-2], "url": unreachable.url, "up": up}
        for member in ("lock-1", "lock-2", "lock-3", "cache-1")
    ]
    groups = [{"group_id": n, "role": "follower", "term": 4, "leader": follows} for n in (0, 1)]
    node = serve(
        {
            "GET /v1/cluster": (200, {"node_id": queried, "nodes": listed}),
            "GET /readyz": (200, {}),
            "GET /v1/raft/status": (200, {"groups": groups if queried == "lock-1" else []}),
        }
    )
    assert dss(node, "status") == code
    output = capsys.readouterr().out
    assert ("lock requests fail" in output) == bool(code)
    assert ("leader lock-2, term 4" in output) == bool(leader)
    assert ("3 of 4 nodes are not reachable from here" in output) == up


def test_status_watch__one_document_per_line_until_interrupted(
    serve: Callable[..., Node],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = serve({"GET /v1/cluster": (200, {"node_id": "x", "nodes": []})})
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("dss.cli.cluster.status.time.sleep", pause)
    assert dss(node, "status", "--watch", "0.5", "--json") == 130
    documents = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert len(documents) == 2
    assert "no leader" in documents[0]["problems"][0]
    assert pauses == [0.5, 0.5]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("out", [Terminal(), io.StringIO()])
def test_name_with_markup_or_control_characters__is_printed_literally(out: io.StringIO) -> None:
    name = "[/b] [red]x \x1b[31m"
    Output(False, out).table({}, ("", name), [("ready", 1)], "")
    Output(False, out).table({}, ("", name), [], f"queue {name} is empty")
    header, _, empty = out.getvalue().splitlines()
    assert "[/b] [red]x \\u001b[31m" in header
    assert empty == "queue [/b] [red]x \\u001b[31m is empty"


def test_live_output__draws_lines_and_table(capsys: pytest.CaptureFixture[str]) -> None:
    with LiveOutput() as live:
        live.update(["leader lock-1, term 4"], ("node", "state"), [("lock-1", "leader")])
    shown = capsys.readouterr().out
    assert "leader lock-1, term 4" in shown
    assert re.search(r"lock-1 +leader", shown)


def test_lock_explain_history_and_break__print_the_nodes_response(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    held = {"token": 7, "mode": "exclusive", "holder": "w-1", "granted_ago_ms": 5_000,
            "held_ms": 5_000, "ended_ago_ms": None, "ended": None}  # fmt: skip
    node = serve({
        "GET /v1/locks/a%2Fb/explain": (
            200, {"name": "a/b", "holders": [held], "waiters": [], "summary": ["one", "two"]}
        ),
        "GET /v1/locks/free/explain": (200, {"holders": [], "waiters": [], "summary": ["free"]}),
        "GET /v1/locks/a%2Fb/history": (200, {"name": "a/b", "items": [held]}),
        r"DELETE /v1/locks/a%2Fb\?reason=stuck": (
            200, {"broken": [{"holder": "w-1", "token": 7, "held_ms": 5_000}]}
        ),
        "DELETE /v1/locks/free": (200, {"broken": []}),
    })  # fmt: skip
    assert dss(node, "lock", "explain", "a/b") == 0
    assert capsys.readouterr().out == 'lock "a/b" is one\ntwo\n'
    assert dss(node, "lock", "explain", "free") == 0
    assert capsys.readouterr().out == "free\n"
    assert dss(node, "lock", "history", "a/b") == 0
    assert re.split("  +", capsys.readouterr().out.splitlines()[1]) == [
        "7", "w-1", "exclusive", "5 s ago", "5 s", "held now",
    ]  # fmt: skip
    assert dss(node, "lock", "break", "a/b", "--reason", "stuck") == 0
    assert capsys.readouterr().out == (
        'lock "a/b" was force-released from w-1, which held it for 5 s with token 7\n'
    )
    assert dss(node, "lock", "break", "free") == 0
    assert capsys.readouterr().out == 'lock "free" was not held\n'
    for verb in ("explain", "history"):
        assert dss(node, "lock", verb, "a/b", "--json") == 0
        assert json.loads(capsys.readouterr().out)["name"] == "a/b"


def renew_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split long waits into requests of at most 0.3 s, renewed every 0.1 s."""
    monkeypatch.setattr("dss.cli.locks.acquisition.WAIT_MS_MAX", 300)
    monkeypatch.setattr("dss.cli.locks.acquisition._RENEW_INTERVAL_S", 0.1)


def test_long_acquire__renews_the_request_and_keeps_one_grant(
    serve: Callable[..., Node], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The lock is granted while two requests overlap, so the node responds with 200 twice."""
    renew_often(monkeypatch)
    requests: list[Any] = []
    granted: list[Any] = []
    twice = threading.Event()

    def acquire(body: Any) -> Reply:
        requests.append(body)
        if len(requests) < 3:
            time.sleep(0.25)
            return 409, {"code": "superseded", "detail": "a newer request"}
        granted.append(body)
        if len(granted) == 2:
            twice.set()
        twice.wait(5)
        return LOCKS["POST /v1/locks/a%2Fb/acquire"]

    released = "POST /v1/locks/a%2Fb/release"
    node = serve({**LOCKS, "POST /v1/locks/a%2Fb/acquire": acquire, released: (200, {})})
    assert dss(node, "lock", "acquire", "a/b", "--json", "--wait", "9", "--ttl", "60") == 0
    assert json.loads(capsys.readouterr().out)["token"] == 7
    assert len(granted) >= 2
    assert {body["session"] for body in requests} == {"s1"}
    extra = [body for line, body in node.requests if line == released]
    assert extra == [{"session": "s1", "token": 7}] * (len(granted) - 1)


def test_long_acquire__reports_the_timeout_and_not_superseded_requests(
    serve: Callable[..., Node], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    renew_often(monkeypatch)
    requests: list[Any] = []

    def acquire(body: Any) -> Reply:
        requests.append(body)
        time.sleep(0.25)
        last = body["wait_ms"] < 300
        return 409, {"code": "lock_timeout" if last else "superseded", "detail": f"{last}"}

    node = serve({**LOCKS, "POST /v1/locks/a%2Fb/acquire": acquire})
    assert dss(node, "lock", "acquire", "a/b", "--wait", "0.5", "--ttl", "60") == 75
    assert "True" in capsys.readouterr().err
    assert node.requests[-1][0] == "DELETE /v1/sessions/s1"


@pytest.mark.parametrize(
    ("role", "state", "problem", "level", "style"),
    [
        ("lock", "leader", "", 1, GOOD),
        ("lock", "follower", "", 1, ""),
        ("lock", "down", "not responding", None, BAD),
        ("queue", "leads 9 of 32 partitions", "", 1, GOOD),
        ("queue", "linked", "", None, ""),
        ("cache", "ready", "", None, GOOD),
    ],
)
def test_status_colours__follow_the_state_of_the_node(
    role: str, state: str, problem: str, level: int | None, style: str
) -> None:
    view = {"role": role, "state": state, "problem": problem, "feature_level": level}
    assert style_of(cluster._state_cell(view)) == style


def test_table_on_a_terminal__colours_styled_cells_but_not_user_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    out = Terminal()
    Output(False, out).table({}, ("name", "state"), [("downloads", Styled("down", BAD))], "")
    assert re.findall(r"\x1b\[31m(\w+)", out.getvalue()) == ["down"]


def test_config_check__every_problem_and_exit_78(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in list(os.environ):
        monkeypatch.delenv(name)
    monkeypatch.setenv("RAFT_PEERS", "[{")
    assert main(["config", "check"]) == 78
    error = capsys.readouterr().err
    assert "RAFT_PEERS line 1, column" in error
    assert "NODE_ID is not set" in error


def test_env_file_missing__one_line_exit_78(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "check", "--env-file", "/no/such/.env"]) == 78
    assert capsys.readouterr().err.count("\n") == 1


def test_dss_node__loads_neither_tables_nor_the_http_client() -> None:
    """Every node process would otherwise pay for these imports in memory and startup time."""
    code = (
        "import sys; sys.argv = ['dss', 'node']; import dss.cli.main, dss.cli.cluster.processes; "
        "print([m for m in ('rich', 'urllib.request', 'locust') if m in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_duration__is_formatted_with_a_suitable_unit() -> None:
    shown = [duration(ms) for ms in (None, 350, 2500, 12_000, 240_000, 7_200_000)]
    assert shown == ["-", "350 ms", "2.5 s", "12 s", "4 min", "2 h"]


def ring_node(serve: Callable[..., Node], count: int, names: list[str]) -> Node:
    """Serve a ring where node p mod n leads partition p, and the next node is its follower.

    The follower of partition 0 is missing.
    """
    items: list[dict[str, Any]] = []
    for number in range(count):
        leader, follower = (names[(number + at) % len(names)] for at in (0, 1))
        items.append({"partition": number, "replicas": [leader, follower],
                      "leader": leader, "preferred_leader": leader})  # fmt: skip
    items[0]["missing"] = [names[1]]
    counts = {"partitions": count, "nodes": [{"id": names[0], "replicas": 2}]}
    return serve({"GET /v1/ring": (200, counts), "GET /v1/partitions": (200, {"items": items})})


def test_ring_through_a_pipe__counts_on_stdout_and_the_map_on_stderr(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    node = ring_node(serve, 10, ["queue-1", "queue-2", "queue-3"])
    assert dss(node, "ring") == 0
    output = capsys.readouterr()
    assert output.out == "partitions: 10\nid       replicas\nqueue-1  2\n"
    assert output.err.splitlines()[:4] == [
        "node     0        8   leads  replicas",
        "queue-1  ●·○●·○●· ○●  4      7",
        "queue-2  !●·○●·○● ·○  3      7",
        "queue-3  ·○●·○●·○ ●·  3      6",
    ]
    assert dss(node, "ring", "--json") == 0
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("prefix", "lines_max"), [("", 25), ("cluster-of-the-web-shop-", 41)])
def test_ring_of_many_partitions__fits_the_terminal_and_has_whole_names_and_counts_once(
    serve: Callable[..., Node],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    prefix: str,
    lines_max: int,
) -> None:
    names = [f"{prefix}queue-{number}" for number in (1, 2, 3)]
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert dss(ring_node(serve, 256, names), "ring") == 0
    lines = re.sub(r"\x1b\[\d*m", "", capsys.readouterr().out).splitlines()
    assert len(lines) <= lines_max
    assert max(map(len, lines)) <= 80
    *picture, counts = (line.split()[1:] for line in lines if line.startswith(names[0]))
    assert "".join(map("".join, picture)) == ("●·○" * 86)[:256]
    assert counts == ["86", "171"]

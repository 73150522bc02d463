"""`dss task` for the runs of workflows, against scripted nodes."""

import io
import json
import sys

import pytest

from dss.base.limits import BODY_BYTES_MAX
from helpers.fakes.http_node import dss

SIGNAL, STATUS = "POST /v1/queues/jobs/runs/signal", "GET /v1/queues/jobs/tasks/status.*"
ACCEPTED, LOST = (200, {"duplicate": False}), (502, b"bad gateway")
WAITING = {"state": "waiting", "waiting": {"reason": "workflow", "detail": ""}, "due_at_ms": 10**13}


@pytest.fixture(autouse=True)
def no_backoff(monkeypatch):
    monkeypatch.setattr("dss.cli.queues.nodes.RETRY_BACKOFF_S", 0)


def in_turn(*replies):
    left = iter(replies)
    return lambda _: next(left)


def signals_of(node):
    return [body for line, body in node.requests if line == SIGNAL]


def step(name, kind, state, **fields):
    return {"name": name, "type": kind, "state": state, "started_at_ms": 1_000, **fields}


@pytest.mark.parametrize(
    ("words", "stdin", "sent"),
    [
        ([], b"", "null"),
        (["-5"], b"", "-5"),
        (['{"eur": 19.90}'], b"", '{"eur":19.90}'),
        (["-"], '\ufeff[\r\n  "é"\r\n]\r\n'.encode(), '["é"]'),
    ],
)
def test_signal__sends_the_exact_json(serve, monkeypatch, words, stdin, sent):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
    node = serve({SIGNAL: ACCEPTED})
    assert dss(node, "task", "signal", "jobs", "r", "approval", *words) == 0
    [body] = signals_of(node)
    assert (body["id"], body["signal"], body["value_json"]) == ("r", "approval", sent)


@pytest.mark.parametrize(
    ("value", "stdin", "text"),
    [
        ("yes", b"", "A string needs its quotes"),
        ("", b"", "VALUE is not JSON"),
        ("-", b"", "standard input is not JSON"),
        ("-", "1".encode("utf-16"), "not UTF-8"),
        pytest.param("-", b"1" * (BODY_BYTES_MAX + 1), "send a reference", id="large"),
    ],
)
def test_signal_with_a_bad_value__sends_nothing(serve, monkeypatch, capsys, value, stdin, text):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
    node = serve({SIGNAL: ACCEPTED})
    assert dss(node, "task", "signal", "jobs", "r", "approval", value) == 2
    assert text in capsys.readouterr().err
    assert signals_of(node) == []


def test_signal_whose_response_is_lost__is_retried_with_its_dedup_id(serve, capsys):
    node = serve({SIGNAL: in_turn(LOST, (200, {"duplicate": True}), ACCEPTED)})
    for _ in range(2):
        assert dss(node, "task", "signal", "jobs", "r", "approval", "--json") == 0
        assert json.loads(capsys.readouterr().out)["duplicate"] is False
    first, retry, other = [body["dedup_id"] for body in signals_of(node)]
    assert first == retry != other


def test_signal_in_a_long_outage__names_the_dedup_id_for_a_repetition(serve, capsys):
    node = serve({SIGNAL: (503, {"code": "unavailable", "detail": "no leader"})})
    assert dss(node, "task", "signal", "jobs", "r", "approval", "--wait", "0") == 75
    assert f"--dedup-id {signals_of(node)[0]['dedup_id']}" in capsys.readouterr().err


def test_status__shows_each_step_and_escapes_its_text(serve, capsys):
    child = {"queue": "o\x1bcr", "id": "c1", "index": 7, "state": "failed"}
    counts = {"total": 1_200, "succeeded": 1_199, "failed": 1, "cancelled": 0, "unfinished": 0}
    steps = [
        step("a\nstate  \x1b[2J", "step", "failed", ended_at_ms=1_350, error="KeyError:\nx"),
        step("pages", "gather", "waiting", children=counts | {"sample": [child]}),
        step("approval", "signal", "waiting", due_at_ms=10**12),
    ]
    status = WAITING | {"steps": steps, "earlier_steps": 2, "parent": {"queue": "q", "id": "p1"}}
    node = serve({STATUS: (200, status | {"cancelling": True})})
    assert dss(node, "task", "status", "jobs", "r") == 0
    out = capsys.readouterr().out
    facts = [line.split()[0] for line in out.splitlines() if not line.startswith(" ")]
    assert facts == ["state", "reason", "parent", "steps"]
    assert "\x1b" not in out
    for text in (
        "cancelled, cleaning up", "parent q p1", "steps 5 … 2 earlier steps", "step failed",
        "took 350 ms error: KeyError:", "children: 1,199 succeeded, 1 failed child 7 failed",
        "cr c1 … 1,199 more", "until 2001-09-0",
    ):  # fmt: skip
        assert text in " ".join(out.split())


@pytest.mark.parametrize("as_json", [False, True])
def test_watch__prints_each_change_of_a_step_once(serve, capsys, as_json):
    split, vote = step("split", "step", "succeeded"), step("vote", "signal", "received")
    changes = [
        WAITING | {"steps": steps} for steps in ([split], [split, vote], [split, vote, vote])
    ]
    changes.append({"state": "succeeded", "steps": [split, vote, vote]})
    node = serve({STATUS: in_turn(*[(200, status) for status in (changes[0], *changes)])})
    assert dss(node, "task", "watch", "jobs", "r", *["--json"] * as_json) == 0
    lines = capsys.readouterr().out.splitlines()
    if as_json:
        assert list(map(json.loads, lines)) == changes
    else:
        assert [line[10:] for line in lines] == [
            'step "split": succeeded',
            "waiting (workflow)",
            'signal "vote": received',
            'signal "vote": received',
            "succeeded",
        ]

"""Tests structured logging: the text and JSON formats, and the redaction of secrets."""

import io
import json
import logging
from collections.abc import Iterator

import pytest

from dss.server.observe.logs import configure, event, log_unexpected


@pytest.fixture
def out() -> Iterator[io.StringIO]:
    root = logging.getLogger()
    before = root.handlers[:]
    yield io.StringIO()
    root.handlers[:] = before


def test_text_event__is_one_readable_line(out: io.StringIO) -> None:
    configure("info", "text", node_id="lock-1", stream=out)
    log = logging.getLogger("dss.raft")
    event(log, "role_changed", group=1, role="leader", reason="won 2\nof 3", leader=None)
    (line,) = out.getvalue().splitlines()
    assert line.endswith(
        ' info lock-1 raft role_changed group=1 role=leader reason="won 2\\nof 3" leader=None'
    )


@pytest.mark.parametrize("fmt", ["text", "json"])
def test_control_characters__are_escaped_in_every_part(out: io.StringIO, fmt: str) -> None:
    text = "a\x1b[2J\r\x9b\x7f\u202e\nb"
    configure("info", fmt, stream=out)
    log = logging.getLogger("dss.raft")
    log.info("queue %s", text, exc_info=ValueError(text))
    event(log, "sent", plain="\x9b2J", quoted=text, nested={text: [text]})
    first, second = out.getvalue().removesuffix("\n").split("\n")
    assert (first + second).isprintable()
    assert fmt == "text" or json.loads(second)["quoted"] == text


def test_json_event__is_one_object(out: io.StringIO) -> None:
    configure("info", "json", node_id="lock-1", stream=out)
    event(logging.getLogger("dss.raft"), "role_changed", term=3, level=logging.WARNING, odd={1})
    (line,) = out.getvalue().splitlines()
    record = json.loads(line)
    assert record["event"] == "role_changed"
    assert (record["level"], record["node"], record["term"]) == ("warning", "lock-1", 3)


@pytest.mark.parametrize("fmt", ["text", "json"])
def test_secrets__never_reach_a_line(out: io.StringIO, fmt: str) -> None:
    configure("info", fmt, stream=out)
    log = logging.getLogger("dss.node")
    event(
        log, "configured", cluster_secret="s3cr3t", auth_token="s3cr3t", token=831,
        memory_url="redis://user:s3cr3t@redis:6379/0", nested={"password": "s3cr3t"},
    )  # fmt: skip
    log.info("dialing redis://:s3cr3t@redis:6379")
    try:
        raise ValueError("redis://:s3cr3t@redis")
    except ValueError as error:
        log_unexpected(log, "here", error)
        log.exception("there")
    text = out.getvalue()
    assert "s3cr3t" not in text
    assert "831" in text
    assert len(text.splitlines()) == 4


def test_level__hides_what_is_below_it(out: io.StringIO) -> None:
    configure("warning", "text", stream=out)
    event(logging.getLogger("dss.raft"), "quiet")
    event(logging.getLogger("dss.raft"), "loud", level=logging.ERROR)
    assert "quiet" not in out.getvalue()
    assert "loud" in out.getvalue()


def test_audit_log__is_written_at_any_log_level(out: io.StringIO) -> None:
    configure("error", "text", stream=out)
    event(logging.getLogger("dss.raft"), "role_changed")
    event(logging.getLogger("dss.audit"), "queue_purged", by="shop")
    (line,) = out.getvalue().splitlines()
    assert line.endswith(" info audit queue_purged by=shop")

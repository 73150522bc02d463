"""`dss queue` against real HTTP servers: sending, settings, and operations by message id."""

import asyncio
import io
import json
import sys

import pytest

from dss.cli.main import main
from helpers.in_process.queue_servers import Setting, run_with_queue_servers


async def dss(setting: Setting, *words: str) -> int:
    return await asyncio.to_thread(main, ["queue", *words, "--endpoints", setting.urls[0]])


def type_lines(monkeypatch: pytest.MonkeyPatch, text: bytes) -> None:
    monkeypatch.setattr(
        sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(text)), "utf-8")
    )


def numbers(count: int) -> bytes:
    return b"".join(b"%d\n" % number for number in range(1, count + 1))


def test_long_input__a_message_for_each_line_and_few_requests(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        type_lines(monkeypatch, numbers(2_500) + b'{"a": 1}\r\n\nNaN')
        assert await dss(setting, "send", "lines", "-", "--key", "k") == 0
        assert setting.entries() < 20
        _, stats = await setting.get("lines/stats")
        assert stats["ready"] == 2_502
        _, newest = await setting.get("lines/messages?newest=true&limit=3")
        assert {str(one["body"]) for one in newest["items"]} == {"2500", "{'a': 1}", "NaN"}

    run_with_queue_servers(scenario)
    assert len(set(capsys.readouterr().out.splitlines())) == 2_502


@pytest.mark.slow
@pytest.mark.smoke
def test_queue_full__reports_the_unsent_lines(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        assert await dss(setting, "create", "small", "--max-length", "1000") == 0
        type_lines(monkeypatch, numbers(3_000))
        assert await dss(setting, "send", "small", "-", "--key", "k") == 75

    run_with_queue_servers(scenario)
    output = capsys.readouterr()
    assert output.out.count("sent ") == 1_000
    assert output.err.startswith(
        "lines sent: 1,000; not sent: line 1,001 and all that follow. queue 'small' holds"
    )


def test_undecodable_line__is_named_and_its_batch_is_not_sent(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        type_lines(monkeypatch, numbers(1_001) + b"\xff\n")
        assert await dss(setting, "send", "lines", "-", "--json") == 2
        _, stats = await setting.get("lines/stats")
        assert stats["ready"] == 1_000

    run_with_queue_servers(scenario)
    assert "line 1,002 of standard input is not" in capsys.readouterr().err


def test_line_that_is_too_large__wrong_usage_as_for_an_argument(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        text = "x" * (1 << 20)
        type_lines(monkeypatch, text.encode())
        for body in ("-", text):
            assert await dss(setting, "send", "lines", body) == 2

    run_with_queue_servers(scenario)
    assert capsys.readouterr().out == ""


@pytest.mark.slow
@pytest.mark.smoke
def test_redrive_after_the_source_was_deleted__suggests_another_destination(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(setting: Setting) -> None:
        await dss(setting, "create", "dead")
        await dss(setting, "create", "mails", "--dead-letter-queue", "dead")
        await dss(setting, "send", "mails", "hello")
        _, received = await setting.post("mails/receive", {"wait_ms": 5_000})
        await dss(setting, "reject", "mails", received["messages"][0]["receipt"])
        await dss(setting, "delete", "mails")
        capsys.readouterr()

        assert await dss(setting, "redrive", "dead") == 0
        output = capsys.readouterr()
        assert output.out == "0 dead letters requeued\n"
        assert output.err.startswith('dead letters from "mails" were not requeued, because')
        assert await dss(setting, "redrive", "dead", received["messages"][0]["id"]) == 1
        assert "remaining ids" not in capsys.readouterr().err

        await dss(setting, "create", "letters")
        assert await dss(setting, "redrive", "dead", "--to", "letters") == 0
        assert capsys.readouterr().out.endswith('1 dead letter requeued to "letters"\n')

    run_with_queue_servers(scenario)


def test_one_dedup_id_for_several_bodies__refused_and_nothing_is_sent(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        type_lines(monkeypatch, numbers(2))
        for bodies in (("a", "b", "c"), ("-",)):
            assert await dss(setting, "send", "jobs", *bodies, "--dedup-id", "x") == 2
            assert "--dedup-id applies to a single message" in capsys.readouterr().err
        assert (await setting.get("jobs"))[0] == 404

    run_with_queue_servers(scenario)


def test_resend_with_a_dedup_id__is_reported_as_a_duplicate(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        type_lines(monkeypatch, b"a\n")
        for body in ("a", "a", "-"):
            assert await dss(setting, "send", "jobs", body, "--dedup-id", "x") == 0

    run_with_queue_servers(scenario)
    first, *repeats = capsys.readouterr().out.splitlines()
    assert repeats == [f"duplicate of {first.removeprefix('sent ')}: nothing was added"] * 2


@pytest.mark.parametrize("piped", [False, True])
def test_bodies_that_are_not_valid_json__arrive_as_text_and_null_as_null(
    monkeypatch: pytest.MonkeyPatch, piped: bool
) -> None:
    typed = ["1", "null", "1e999", "[-1e999]", "NaN", "Infinity", r'"\ud800"', "[" * 100_000]

    async def scenario(setting: Setting) -> None:
        type_lines(monkeypatch, "\n".join(typed).encode())
        assert await dss(setting, "send", "jobs", *(["-"] if piped else typed), "--key", "k") == 0
        _, found = await setting.post("jobs/receive", {"max": 10, "wait_ms": 5_000})
        assert [one["body"] for one in found["messages"]] == [1, None, *typed[2:]]

    run_with_queue_servers(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_more_lines_than_max_length__suggests_a_command_that_raises_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        await dss(setting, "create", "small", "--max-length", "10")
        type_lines(monkeypatch, numbers(11))
        assert await dss(setting, "send", "small", "-") == 75
        raises = f"(dss queue create --max-length N small --endpoints {setting.urls[0]})"
        assert raises in capsys.readouterr().err

    run_with_queue_servers(scenario)


def test_pause_and_resume__keep_other_settings_and_never_create_a_queue() -> None:
    async def scenario(setting: Setting) -> None:
        await dss(setting, "create", "jobs", "--max-length", "7")
        for verb, paused in (("pause", True), ("resume", False)):
            assert await dss(setting, verb, "jobs") == 0
            _, found = await setting.get("jobs")
            assert (found["paused"], found["max_length"]) == (paused, 7)
            assert await dss(setting, verb, "jbos") == 1
        assert (await setting.get("jbos"))[0] == 404

    run_with_queue_servers(scenario)


def test_withdraw_and_drop__delete_only_the_given_ids(capsys: pytest.CaptureFixture[str]) -> None:
    async def scenario(setting: Setting) -> None:
        await dss(setting, "send", "jobs", "1", "2", "3", "--key", "k", "--json")
        one, two, three = (sent["id"] for sent in json.loads(capsys.readouterr().out)["results"])
        _, leased = await setting.post("jobs/receive", {"max": 2, "wait_ms": 5_000})
        assert await dss(setting, "withdraw", "jobs", one, three) == 1
        output = capsys.readouterr()
        assert output.out == "withdrawn 1 of 2\n"
        assert "a consumer has leased it" in output.err

        await dss(setting, "reject", "jobs", *(each["receipt"] for each in leased["messages"]))
        assert await dss(setting, "drop", "jobs", one) == 0
        assert capsys.readouterr().out.endswith("1 dead letter deleted\n")
        assert await dss(setting, "drop", "jobs", one) == 1
        _, dead = await setting.get("jobs/dead")
        assert [letter["id"] for letter in dead["items"]] == [two]

    run_with_queue_servers(scenario)


def test_empty_value__unsets_that_setting_alone() -> None:
    async def scenario(setting: Setting) -> None:
        await dss(setting, "create", "dead")
        await dss(setting, "create", "jobs", "--dead-letter-queue", "dead", "--expires", "60")
        for option, expires_ms in (("--dead-letter-queue", 60_000), ("--expires", None)):
            assert await dss(setting, "create", "jobs", option, "") == 0
            _, found = await setting.get("jobs")
            assert (found["dead_letter_queue"], found["expires_ms"]) == (None, expires_ms)

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("body", ["x", "-"])
def test_mistyped_queue__receive_suggests_the_list_and_send_says_that_it_created_one(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], body: str
) -> None:
    async def scenario(setting: Setting) -> None:
        assert await dss(setting, "receive", "jbos") == 1
        assert "check the name (dss queue list" in capsys.readouterr().err
        for expected in (True, False):
            type_lines(monkeypatch, b"x\n")
            assert await dss(setting, "send", "jbos", body) == 0
            assert ('created queue "jbos"' in capsys.readouterr().err) == expected

    run_with_queue_servers(scenario)


def test_max_bytes__refuses_sends_with_a_remedy_until_it_is_unset(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(setting: Setting) -> None:
        send = ("send", "small", "x" * 600)
        assert await dss(setting, "create", "small", "--max-bytes", "1KiB") == 0
        assert await dss(setting, "create", "small", "--max-deliveries", "5") == 0
        assert (await setting.get("small"))[1]["max_bytes"] == 1_024
        assert await dss(setting, *send) == 0
        assert await dss(setting, *send) == 75
        error = capsys.readouterr().err
        assert "its max_bytes is 1024" in error
        assert f"dss queue create --max-bytes N small --endpoints {setting.urls[0]}" in error
        assert await dss(setting, "create", "small", "--max-bytes", "") == 0
        assert (await setting.get("small"))[1]["max_bytes"] is None
        assert await dss(setting, *send) == 0

    run_with_queue_servers(scenario)

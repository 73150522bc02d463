"""`dss queue` and `dss ring` against three real queue nodes."""

import asyncio
import json
import re
import sys
from collections.abc import Awaitable, Callable

import pytest

from dss.cli.main import main
from helpers.in_process.queue_servers import Setting, run_with_queue_servers

Dss = Callable[..., Awaitable[tuple[int, str, str]]]
"""Runs `dss` with the given arguments, and returns (exit code, standard output, standard error)."""


def with_dss(
    capsys: pytest.CaptureFixture[str], scenario: Callable[[Dss, Setting], Awaitable[None]]
) -> None:
    async def whole(setting: Setting) -> None:
        async def dss(*words: str) -> tuple[int, str, str]:
            code = await asyncio.to_thread(main, [*words, "--endpoints", setting.urls[0]])
            return code, *capsys.readouterr()

        await scenario(dss, setting)

    run_with_queue_servers(whole)


async def receipts(dss: Dss, queue: str, count: int) -> list[str]:
    found: list[str] = []
    while len(found) < count:
        words = ("--max", str(count), "--wait", "20", "--json")
        _, out, _ = await dss("queue", "receive", queue, *words)
        found += [message["receipt"] for message in json.loads(out)["messages"]]
    return found


@pytest.mark.slow
@pytest.mark.smoke
def test_list__long_names_and_control_characters_do_not_break_the_table(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(dss: Dss, setting: Setting) -> None:
        _, out, _ = await dss("queue", "list")
        create = f"dss queue create NAME --endpoints {setting.urls[0]}"
        assert out == f"no queues yet. Create one: {create}\n"
        long = "x" * 200
        for name in ("jobs", "two\nlines\x1b[2J", long):
            await dss("queue", "create", name)
        await dss("queue", "send", "jobs", "a", "b")
        _, out, _ = await dss("queue", "list")
        header, *rows = out.splitlines()
        cells = {row.split()[0]: row.split()[1:] for row in rows}
        assert cells == {
            "jobs": ["2", "0", "0", "0"],
            r"two\nlines\u001b[2J": ["0"] * 4,
            long: ["0"] * 4,
        }
        assert len(header) < 80
        assert rows[0].index("2") == header.index("waiting (ready)")
        _, out, _ = await dss("queue", "list", "jo", "--json")
        assert [item["name"] for item in json.loads(out)["items"]] == ["jobs"]

    with_dss(capsys, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_conditions__select_what_to_peek_at_redrive_and_drop(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(dss: Dss, setting: Setting) -> None:
        await dss("queue", "create", "jobs")
        await dss("queue", "send", "jobs", "first", "second", "third")
        first, second, _ = await receipts(dss, "jobs", 3)
        await dss("queue", "reject", "jobs", first, "--reason", "timed out")
        await dss("queue", "reject", "jobs", second, "--reason", "no mailbox")
        for options, body in ((("--contains", "mail"), "second"), (("--state", "leased"), "third")):
            _, out, _ = await dss("queue", "peek", "jobs", *options, "--json")
            assert [item["body"] for item in json.loads(out)["items"]] == [body]
        _, out, _ = await dss("queue", "peek", "jobs", "--cause", "ttl")
        assert out == 'queue "jobs" has no dead letters that match\n'
        assert (await dss("queue", "drop", "jobs"))[0] == 2
        assert (await dss("queue", "drop", "jobs", "0-1", "--cause", "ttl"))[0] == 2
        _, out, _ = await dss("queue", "redrive", "jobs", "--contains", "timed")
        assert out == "1 dead letter requeued\n"
        _, out, _ = await dss("queue", "drop", "jobs", "--cause", "rejected")
        assert out == "1 dead letter deleted\n"

    with_dss(capsys, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("command", ["drop", "redrive"])
def test_dead_letter_ids__may_follow_an_option(
    capsys: pytest.CaptureFixture[str], command: str
) -> None:
    async def scenario(dss: Dss, setting: Setting) -> None:
        await dss("queue", "create", "jobs")
        await dss("queue", "send", "jobs", "first", "second")
        taken = await receipts(dss, "jobs", 2)
        await dss("queue", "reject", "jobs", *taken)
        code, out, _ = await dss("queue", command, "jobs", "--json", taken[0].rpartition("-")[0])
        assert (code, json.loads(out)) == (0, {"count": 1})

    with_dss(capsys, scenario)


def test_unknown_queue__suggests_a_runnable_create_command(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(dss: Dss, setting: Setting) -> None:
        for words in (("show",), ("peek",), ("purge",), ("redrive",), ("receive",)):
            code, _, stderr = await dss("queue", *words, "my jobs")
            assert code == 1
            assert f"dss queue create 'my jobs' --endpoints {setting.urls[0]}\n" in stderr

    with_dss(capsys, scenario)


def test_full_queue__prints_the_sent_ids_and_suggests_a_purge(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(dss: Dss, setting: Setting) -> None:
        await dss("queue", "create", "small", "--max-length", "1")
        code, out, stderr = await dss("queue", "send", "small", "a", "b")
        assert (code, out.count("sent ")) == (75, 1)
        assert f"(dss queue purge small --endpoints {setting.urls[0]})" in stderr

    with_dss(capsys, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_messages__can_be_peeked_nacked_rejected_and_redriven(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def scenario(dss: Dss, _: Setting) -> None:
        await dss("queue", "send", "jobs", '{"n": 1}', "b" * 100, "--key", "k")
        _, out, _ = await dss("queue", "peek", "jobs")
        header, first, second = out.splitlines()
        assert header.split() == ["id", "state", "attempts", "age", "key", "body"]
        assert first.endswith('k    {"n": 1}')
        assert second.endswith("bbb…")
        one, two = await receipts(dss, "jobs", 2)
        assert (await dss("queue", "extend", "jobs", one, "--visibility", "60"))[0] == 0
        assert (await dss("queue", "nack", "jobs", one, "--delay", "60"))[1] == "nacked 1 of 1\n"
        await dss("queue", "reject", "jobs", two, "--reason", "no such mailbox")
        _, out, _ = await dss("queue", "show", "jobs")
        lines = [line.split(maxsplit=1) for line in out.splitlines()]
        assert ["messages", "1 waiting (delayed)"] in lines
        assert ["visibility", "30 s"] in lines
        _, out, _ = await dss("queue", "peek", "jobs", "--dead")
        assert "rejected  no such mailbox  1" in out
        code, out, stderr = await dss("queue", "redrive", "jobs", "0-99")
        assert (code, out) == (1, "0 dead letters requeued\n")
        assert "not dead letters of this queue" in stderr
        assert (await dss("queue", "redrive", "jobs"))[1] == "1 dead letter requeued\n"
        await dss("queue", "reject", "jobs", *await receipts(dss, "jobs", 1))
        assert (await dss("queue", "purge", "--dead", "jobs"))[1] == "1 dead letter deleted\n"
        assert (await dss("queue", "purge", "jobs"))[1].startswith("1 message deleted")
        assert (await dss("queue", "delete", "jobs"))[1] == 'queue "jobs" deleted\n'

    with_dss(capsys, scenario)


def test_tail__a_line_for_each_message_and_each_one_once(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(dss: Dss, setting: Setting) -> None:
        await dss("queue", "send", "jobs", "1", "2", "3")
        loop = asyncio.get_running_loop()
        polls = 0

        def between_polls(_: float) -> None:
            nonlocal polls
            polls += 1
            if polls == 3:
                raise KeyboardInterrupt
            sending = setting.post("jobs/messages", {"body": f"later {polls}"})
            asyncio.run_coroutine_threadsafe(sending, loop).result()

        monkeypatch.setattr("dss.cli.queues.admin.time.sleep", between_polls)
        code, out, _ = await dss("queue", "tail", "jobs", "--max", "2", "--json")
        bodies = [json.loads(line)["body"] for line in out.splitlines()]
        assert (code, bodies) == (130, [2, 3, "later 1", "later 2"])

    with_dss(capsys, scenario)


def test_ring__a_map_on_a_terminal_and_the_nodes_document_as_json(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(dss: Dss, setting: Setting) -> None:
        _, out, _ = await dss("ring", "--json")
        document = json.loads(out)
        async with setting.http.get(f"{setting.urls[0]}/v1/ring") as response:
            assert document == await response.json()
        monkeypatch.setenv("COLUMNS", "80")
        monkeypatch.setenv("NO_COLOR", "1")
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        _, out, _ = await dss("ring")
        lines = re.sub(r"\x1b\[\d*m", "", out).splitlines()
        assert max(map(len, lines)) <= 80
        leaders = 0
        for node in document["nodes"]:
            [line] = [line for line in lines if line.startswith(node["id"])]
            leads, has_copy = line.count("●"), line.count("○")
            assert line.split()[-2:] == [str(leads), str(leads + has_copy)]
            assert leads + has_copy == node["replicas"]
            leaders += leads
        assert leaders == document["partitions"]

    with_dss(capsys, scenario)

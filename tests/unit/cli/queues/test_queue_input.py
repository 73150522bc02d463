"""The input of `dss queue send`: file encodings, exact numbers, and text that is not JSON."""

import argparse
import asyncio
import io
import json
import sys

import pytest

from dss.base.errors import Invalid
from dss.cli.common.json_bodies import dumps
from dss.cli.main import main
from dss.cli.queues.input import BodyParser, stdin_lines
from helpers.in_process.queue_servers import Setting, run_with_queue_servers

RECORDS = ['{"to": "Zoë"}', '{"to": "李\u2028"}', "[1]"]
FILE = "\n".join(RECORDS) + "\n"
EXACT = f'{{"amount": 1234567890.123456789, "p": [19.90, 1E2, -0, {"9" * 30}]}}'


def pipe(monkeypatch: pytest.MonkeyPatch, data: bytes, encoding: str = "utf-8") -> None:
    stdin = io.TextIOWrapper(io.BufferedReader(io.BytesIO(data)), encoding)
    monkeypatch.setattr(sys, "stdin", stdin)


async def dss(setting: Setting, *words: str) -> int:
    return await asyncio.to_thread(main, ["queue", *words, "--endpoints", setting.urls[0]])


@pytest.mark.parametrize(
    "data",
    [
        FILE.encode("utf-8-sig"),
        FILE.replace("\n", "\r\n").encode(),
        FILE.replace("\n", "\r").encode(),
        FILE.replace("\n", "\r\r\n").encode(),
        FILE.rstrip("\n").encode(),
        ("\n \n" + FILE.replace("\n", "\n \t\n") + "\n\n").encode("utf-8-sig"),
        b"".join(f"{record}\n".encode("utf-8-sig") for record in RECORDS),
    ],
    ids=["bom", "crlf", "cr", "cr-crlf", "no-end", "blank", "joined"],
)
@pytest.mark.parametrize("locale", ["utf-8", "ascii"])
def test_json_lines__every_saved_form_gives_the_same_records(
    monkeypatch: pytest.MonkeyPatch, data: bytes, locale: str
) -> None:
    pipe(monkeypatch, data, locale)
    assert [text for _, text in stdin_lines("auto")] == RECORDS


DATA = [{"to": "Zoë", "tags": [1, 2]}, {"to": "Bob", "tags": []}]
PRETTY = json.dumps(DATA, indent=2, ensure_ascii=False)
DOCUMENTS = {
    "indented": PRETTY.encode(),
    "bom-and-blank-lines": f"\n \n{PRETTY}".replace("\n", "\r\n\r\n").encode("utf-8-sig"),
    "utf-16-without-bom": PRETTY.encode("utf-16-le"),
    "latin-1": PRETTY.encode("latin-1"),
    "cr": PRETTY.replace("\n", "\r").encode(),
    "long": json.dumps(DATA * 2_000, indent="\t").encode(),
    "record-per-line": b'[{"a": NaN},\n {"a": 2},\n]',
    "leading-commas": b'[ {"a": 1}\n, {"a": 2}\n]',
    "two-lines": b"[1,\n2]",
    "comment-inside": b"[ // orders\n  // the first\n  {a: 1}\n]",
    "title": f"Orders of May\n```json\n{PRETTY}\n```".encode(),
    "after-an-empty-page": f"[]\n{PRETTY}\n{PRETTY}".encode(),
    "object": json.dumps({"items": DATA}, indent=2).encode(),
}


@pytest.mark.parametrize("name", DOCUMENTS)
@pytest.mark.parametrize("body_format", ["auto", "json"])
def test_json_over_several_lines__is_refused_before_the_first_message(
    monkeypatch: pytest.MonkeyPatch, name: str, body_format: str
) -> None:
    pipe(monkeypatch, DOCUMENTS[name])
    with pytest.raises(Invalid, match=r"spans several lines.*jq -c.*--format text"):
        next(stdin_lines(body_format))


@pytest.mark.parametrize(
    "text",
    [
        "[INFO] up\n[INFO] down", "[2027-01-04] up\n[1] down", "[db]\nhost = a", "[1]\n[2]", "[",
        '{"a": 1\n{"a": 2}', "main()\n{\n  return;\n}", "[" * 100_000 + "x\ny",
        "line\n" * 50 + PRETTY,
    ],
    ids=lambda text: f"{text!r:.20}",
)  # fmt: skip
def test_lines_with_brackets__are_not_taken_for_a_document(
    monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    pipe(monkeypatch, text.encode())
    assert [line for _, line in stdin_lines("auto")] == text.split("\n")


def test_pretty_printed_array__is_sent_only_with_format_text(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        pipe(monkeypatch, f"\n{PRETTY}".encode())
        assert await dss(setting, "send", "jobs", "-") == 2
        error = capsys.readouterr().err
        assert error.startswith("line 2 starts a JSON array")
        assert "jq -c '.[]'" in error
        assert (await setting.get("jobs"))[0] == 404
        pipe(monkeypatch, PRETTY.encode())
        assert await dss(setting, "send", "jobs", "-", "--format", "text") == 0
        assert (await setting.get("jobs/stats"))[1]["ready"] == len(PRETTY.splitlines())

    run_with_queue_servers(scenario)


def test_text__keeps_blank_lines_and_carriage_returns_in_any_locale(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pipe(monkeypatch, "\nZoë\r\n\n1%\r99%\n".encode(), "latin-1")
    assert list(stdin_lines("auto")) == [(1, ""), (2, "Zoë"), (3, ""), (4, "1%\r99%")]


@pytest.mark.parametrize(
    ("texts", "warning"),
    [
        (["{id: 1}"], "line 1 looks like JSON but is not: object keys must be strings"),
        (["{}", '{"a": 1,}'], "line 2 looks like JSON but is not: trailing comma"),
        (['{"a": NaN}'], "line 1 looks like JSON but is not"),
        (['{"a": 1e999, "a": 1}'], "line 1 looks like JSON but is not: number out of range"),
        (["{}", "// note"], "line 2 is not JSON, but other messages are"),
        (["```json", "{}"], "line 1 is not JSON, but other messages are"),
        (["hello", "42", "NaN"], ""),
    ],
)
def test_auto_format__warns_when_text_was_probably_meant_as_json(
    capsys: pytest.CaptureFixture[str], texts: list[str], warning: str
) -> None:
    bodies = BodyParser(argparse.Namespace(format="auto", json=False))
    for number, text in enumerate(texts, 1):
        bodies.parse(text, f"line {number}")
    errors = capsys.readouterr().err
    assert errors.startswith(f"warning: {warning}") if warning else errors == ""


def test_many_bad_lines__few_warnings_and_each_is_json_with_the_json_option(
    capsys: pytest.CaptureFixture[str],
) -> None:
    bodies = BodyParser(argparse.Namespace(format="auto", json=True))
    assert {bodies.parse("[INFO] up", "line 1") for _ in range(100)} == {"[INFO] up"}
    lines = capsys.readouterr().err.splitlines()
    assert [list(json.loads(line)) for line in lines] == [["warning"]] * 4


def test_format_option__json_refuses_and_text_never_parses(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        pipe(monkeypatch, b'\n{"a": 1}\n\n{"a": 2,}\n')
        assert await dss(setting, "send", "jobs", "-", "--format", "json") == 2
        assert capsys.readouterr().err.startswith("line 4 is not JSON: trailing comma")
        assert await dss(setting, "send", "jobs", "1", "two", "--format", "json") == 2
        assert capsys.readouterr().err.startswith("body 2 is not JSON")
        assert (await setting.get("jobs"))[0] == 404

        pipe(monkeypatch, b"1\n\n{x\n")
        assert await dss(setting, "send", "jobs", "-", "--format", "text", "--key", "k") == 0
        assert capsys.readouterr().err == 'created queue "jobs"\n'
        _, found = await setting.post("jobs/receive", {"max": 10, "wait_ms": 5_000})
        assert [one["body"] for one in found["messages"]] == ["1", "", "{x"]

    run_with_queue_servers(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_refusal_after_blank_lines__names_the_line_of_the_file(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def scenario(setting: Setting) -> None:
        await dss(setting, "create", "small", "--max-length", "1000")
        pipe(monkeypatch, b"{}\n\n" * 1_500)
        assert await dss(setting, "send", "small", "-", "--key", "k") == 75

    run_with_queue_servers(scenario)
    assert capsys.readouterr().err.startswith("lines sent: 1,000; not sent: line 2,001 and all")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("body", [EXACT, "-"], ids=["argument", "stdin"])
def test_numbers__are_sent_and_printed_digit_for_digit(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], body: str
) -> None:
    def printed() -> str:
        return "".join(capsys.readouterr().out.split())

    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    async def scenario(setting: Setting) -> None:
        exact = EXACT.replace(" ", "")
        pipe(monkeypatch, EXACT.encode())
        assert await dss(setting, "send", "prices", body) == 0
        with monkeypatch.context() as patched:
            patched.setattr("dss.cli.queues.admin.time.sleep", interrupt)
            for words in (("peek", "--json"), ("tail",), ("tail", "--json")):
                await dss(setting, *words, "prices")
                assert exact in printed(), words
        await dss(setting, "receive", "prices", "--wait", "20")
        row = capsys.readouterr().out
        assert EXACT in row
        await dss(setting, "reject", "prices", row.split()[-1])
        await dss(setting, "peek", "prices", "--dead", "--json")
        assert exact in printed()

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("indent", [0, 2])
def test_json_output__has_the_layout_of_the_standard_library(indent: int) -> None:
    value = {"a": [1, 2.5, None, True], "é": {"b": [], "c": {}}, "text": 'a\n"b"\x1b'}
    assert dumps(value, indent) == json.dumps(value, ensure_ascii=False, indent=indent or None)

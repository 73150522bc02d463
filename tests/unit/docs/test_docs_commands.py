"""Check the manual's shell commands without running them.

Every program must be a known tool, every `dss` option must exist, and so must the files and make
targets that a command names. tests/processes/manual/test_manual.py runs the commands.
"""

import re
import shlex
from pathlib import Path

import pytest

from dss.cli.main import build_parser
from helpers.manual.examples import (
    GUIDES,
    NEEDS,
    PAGES,
    READ,
    ROOT,
    RUN,
    Example,
    commands,
    examples,
)

TARGETS = set(re.findall(r"^([a-z][a-z0-9-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
TOOLS = {
    "base64", "cat", "cd", "cp", "curl", "cut", "date", "docker", "echo", "export", "git", "grep",
    "helm", "iconv", "kill", "kubectl", "openssl", "pip", "printf", "rm", "sed", "seq", "sh",
    "sha256sum", "sleep", "ss", "tail", "tr", "wait", "chmod", "mktemp", "systemctl", "journalctl",
    "sudo", "useradd", "install", "mkdir", "python3", "kind", "sort", "touch",
}  # fmt: skip
"""Programs that every machine has, or that the page lists as prerequisites."""
INSTALLED = {"dss", "python", "pytest"}
"""Programs that every page may assume. The tutorial explains the installation."""
DEVELOPMENT = {"locust"}
"""Programs that are available after `. .venv/bin/activate`."""
KEYWORDS = {"if", "then", "else", "fi", "for", "do", "done", "while", "!", "{", "}"}


def command_lines(example: Example) -> list[str]:
    """Return the lines of an example that a reader types."""
    if example.language == "console":
        text = "".join(command.text for command in commands(example))
    else:
        text = example.text if example.language == "sh" else ""
    return [line for line in text.replace("\\\n", " ").splitlines() if line.strip()]


def simple_commands(line: str) -> list[list[str]]:
    """Split a line into simple commands, without assignments, redirections and comments."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars="();|&")
    lexer.whitespace_split = True
    commands: list[list[str]] = [[]]
    for word in lexer:
        if set(word) <= set("();|&"):
            commands.append([])
        elif commands[-1] or not (re.match(r"\w+=", word) or word in KEYWORDS):
            commands[-1].append(word)
    return [command for command in commands if command]


def check(command: list[str], available: set[str]) -> None:
    """Check one command, and add the programs and files that it provides to `available`."""
    name, rest = command[0], command[1:]
    if rest[:1] == ["in"]:  # the head of a loop
        return
    if name in ("python", "python3") and rest[:2] == ["-m", "venv"]:
        available.add(f"{rest[-1]}/bin/activate")
    elif name == "make":
        targets = [word for word in rest if re.fullmatch(r"[a-z][a-z0-9-]*", word)]
        assert set(targets) <= TARGETS, f"no such target: {command}"
        available |= {f".venv/bin/{file}" for file in ("dss", "locust", "python", "activate")}
    elif name == ".":
        assert rest[0] in available, f"no earlier example creates {rest[0]}"
        available |= DEVELOPMENT
    else:
        assert name in available | TOOLS | INSTALLED, f"unknown program {name}: {' '.join(command)}"
    if name.endswith("dss"):
        typed = rest[: rest.index("--")] if "--" in rest else rest
        if not any("[" in word for word in typed):  # a synopsis
            build_parser().parse_args([word for word in typed if not re.match("…$|2>|>>", word)])
    for word in command[1:]:
        folder = word.split("/")[0]
        if "/" in word and folder not in ("", ".", "..", ".dss") and (ROOT / folder).is_dir():
            assert word.startswith(".venv/") or (ROOT / word).exists(), f"no such file: {word}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands__use_known_programs_options_and_files(page: Path) -> None:
    available: set[str] = set()
    for example in examples(page):
        available |= {example.file} - {""}
        for line in command_lines(example):
            for command in simple_commands(line):
                try:
                    check(command, available)
                except SystemExit:
                    pytest.fail(f"{example.location}: dss rejects {command}")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_examples__declare_their_language_and_requirements(page: Path) -> None:
    for example in examples(page):
        assert example.language in RUN + READ, example.location
        if example.needs:
            assert example.needs in NEEDS, f"{example.location}: known needs are {', '.join(NEEDS)}"
            named = re.search(NEEDS[example.needs], example.text)
            assert named, f"{example.location} does not need {example.needs}"
        if example.file:
            before = page.read_text().splitlines()[max(0, example.line - 6) : example.line - 1]
            assert example.file in "\n".join(before), (
                f"{example.location}: name {example.file} first"
            )


def test_guides__have_an_example_unless_they_describe_no_api() -> None:
    without = [page.stem for page in GUIDES if not examples(page)]
    assert without == ["console", "guarantees"]


def test_check__rejects_unknown_programs_and_options() -> None:
    found = [
        line for page in PAGES for example in examples(page) for line in command_lines(example)
    ]
    assert sum("dss " in line for line in found) > 20
    with pytest.raises(AssertionError, match="unknown program locust"):
        check(["locust"], set())
    with pytest.raises(SystemExit):
        check(["dss", "status", "--no-such-option"], set())

"""The help of `dss` and `kubectl dss`, and the aliases for earlier command names."""

import argparse
import pkgutil
import re
from collections.abc import Iterator

import pytest

from dss.cli import main
from dss.cli.kube import main as kube_main

RENAMED = [
    ("lock ls", "lock list", "prefix --json"),
    ("members ls", "members list", "--json"),
    ("queue ls", "queue list", "prefix"),
    ("cache ls", "cache list", "prefix"),
    ("cache put", "cache set", "--ttl 5 --tag t --if-version 3 -- -key value"),
    ("cache put-many", "cache set-many", "a 1 b 2 --ttl 5"),
    ("cache rm", "cache delete-many", "--prefix p"),
]


def walk(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """Yield `parser` and the parsers of all its subcommands, recursively."""
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for child in action.choices.values():
                yield from walk(child)


PARSERS = {
    parser.prog: parser
    for root in (main.build_parser(), kube_main.build_parser())
    for parser in walk(root)
}


@pytest.mark.parametrize(("old", "new", "arguments"), RENAMED)
def test_alias__parses_exactly_like_the_current_name(old: str, new: str, arguments: str) -> None:
    parse = main.build_parser().parse_args
    assert parse(f"{old} {arguments}".split()) == parse(f"{new} {arguments}".split())


@pytest.mark.parametrize(("old", "new"), [names[:2] for names in RENAMED])
def test_alias__has_its_own_help_line_that_names_the_current_command(old: str, new: str) -> None:
    (group, alias), (_, name) = old.split(), new.split()
    text = re.sub(r"\x1b\[[\d;]*m", "", PARSERS[f"dss {group}"].format_help())
    assert re.search(rf"^    {name}\s", text, re.MULTILINE)
    assert re.search(rf"^    {alias}\s+alias of {name}$", text, re.MULTILINE)


@pytest.mark.parametrize("command", PARSERS)
def test_help__describes_the_command_and_every_argument(command: str) -> None:
    parser = PARSERS[command]
    assert parser.description
    assert parser.format_help()
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            continue
        assert action.help, action.dest
        if action.metavar == "SECONDS":
            assert "(default" in action.help, action.dest


@pytest.mark.parametrize("command", PARSERS)
def test_command__is_bound_to_a_function_that_exists(command: str) -> None:
    if target := PARSERS[command].get_default("run"):
        assert callable(pkgutil.resolve_name(target))

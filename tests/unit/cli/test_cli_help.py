"""The help of `dss` and `kubectl dss`."""

import argparse
import pkgutil
from collections.abc import Iterator

import pytest

from dss.cli import main
from dss.cli.kube import main as kube_main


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

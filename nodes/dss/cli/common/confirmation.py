"""Asks for confirmation before a destructive command runs, but never makes a script wait."""

from __future__ import annotations

import argparse
import sys

from dss.base.errors import EXIT_FAILED
from dss.cli.common.http import CliError
from dss.cli.common.output import escape_controls


def can_ask(args: argparse.Namespace) -> bool:
    """Return True if a user could see and answer a question, and has not passed --yes."""
    return not args.yes and all(each and each.isatty() for each in (sys.stdin, sys.stderr))


def should_ask(args: argparse.Namespace) -> bool:
    """Like `can_ask`, but False if a program reads the result: scripts run on terminals too."""
    return can_ask(args) and not args.json and sys.stdout.isatty()


def confirm(question: str) -> None:
    """Ask the question, and raise CliError unless the user agrees."""
    print(escape_controls(f"{question} [y/N] "), end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CliError("not confirmed, so nothing was changed", EXIT_FAILED)

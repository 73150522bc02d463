"""Asks for confirmation before a destructive command runs, unless a script runs it."""

import argparse
import os
import sys

from dss.base.errors import EXIT_FAILED
from dss.cli.common.http import CliError
from dss.cli.common.output import escape_controls


def can_ask(args: argparse.Namespace) -> bool:
    """Return True if a user could see and answer a question, and has not passed --yes."""
    return not args.yes and all(each and each.isatty() for each in (sys.stdin, sys.stderr))


def should_ask(args: argparse.Namespace) -> bool:
    """Like `can_ask`, but False for a script that was started from a terminal."""
    return can_ask(args) and not args.json and sys.stdout.isatty() and not _is_part_of_job()


def _is_part_of_job() -> bool:
    """Return True if a script has started this process. A typed command leads its process group."""
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) != os.getpid()
    except OSError, AttributeError:  # not the controlling terminal, or Windows
        return False


def confirm(question: str) -> None:
    """Ask the question, and raise CliError unless the user agrees."""
    print(escape_controls(f"{question} [y/N] "), end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CliError("not confirmed, so nothing was changed", EXIT_FAILED)

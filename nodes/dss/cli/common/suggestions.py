"""Formats the `dss` commands that error messages and hints suggest, ready to paste and run."""

import argparse
import os
import shlex
import sys
from pathlib import Path


def program() -> str:
    """Return the name that runs this program from the user's shell, such as `.venv/bin/dss`."""
    path = Path(sys.argv[0])
    if path.name != "dss":
        return "dss"
    if os.fspath(path.parent) in os.environ.get("PATH", "").split(os.pathsep):
        return "dss"
    try:
        return str(path.absolute().relative_to(Path.cwd()))
    except ValueError:
        return str(path.absolute())


def command(args: argparse.Namespace, *words: str) -> str:
    """Format `dss` and `words` as a shell command, and add --endpoints if the user passed it."""
    endpoints = getattr(args, "endpoints", None)
    more = ("--endpoints", endpoints) if endpoints else ()
    return f"{program()} {shlex.join((*words, *more))}"

"""`dss completion`: prints a static completion script, so that pressing Tab starts no Python."""

import argparse
from pathlib import Path

import shtab

from dss.cli.main import build_parser


def completion(args: argparse.Namespace) -> int:
    """Print the completion script for the shell that the user named."""
    parser = build_parser()
    _complete_paths(parser)
    print(shtab.complete(parser, args.shell))
    return 0


def _complete_paths(parser: argparse.ArgumentParser) -> None:
    """Mark the arguments that take a local path, in `parser` and all its subcommands."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for child in action.choices.values():
                _complete_paths(child)
        elif action.dest.endswith("_dir") or str(action.metavar).startswith("LOCATION"):
            vars(action)["complete"] = shtab.DIRECTORY
        elif action.type is Path or action.metavar == "FILE":
            vars(action)["complete"] = shtab.FILE

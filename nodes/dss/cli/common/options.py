"""Building blocks for the argument parsers: subcommands and validated argument types."""

import argparse
import difflib
import re
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, NoReturn

from dss.base.errors import EXIT_USAGE
from dss.base.limits import NODES_PER_ROLE_MAX
from dss.base.redaction import redact
from dss.base.sizes import parse_size

_OPERAND: Final = "\0"
"""A prefix that hides an operand's leading dash from argparse. Arguments cannot contain NUL."""
_SYNONYMS: Final = {
    "del": "delete",
    "dss cache rm": "delete-many",
    "ls": "list",
    "publish": "send",
    "put": "set",
    "put-many": "set-many",
    "rm": "delete",
}
"""Words that users try as commands, and the command that the error message suggests instead."""


class Parser(argparse.ArgumentParser):
    """An argument parser with one-line usage errors. Words after `--` are never read as options."""

    def parse_known_args(  # type: ignore[override]
        self, args: Iterable[str] | None = None, namespace: argparse.Namespace | None = None
    ) -> tuple[argparse.Namespace, list[str]]:
        """Parse the arguments, never treating the words after `--` as options.

        For `dss lock run`, those words are the command to run, and are stored in `command_line`.
        For other commands, they are positional arguments. Plain argparse would drop a second `--`,
        and would reject positional arguments on both sides of an option, as in `A --option -- B`.
        """
        words = list(sys.argv[1:] if args is None else args)
        if "--" not in words or self._subparsers is not None:
            parsed, unknown = super().parse_known_args(words, namespace or argparse.Namespace())
            if any(word.startswith("-") for word in unknown):
                # The innermost command gets here first, and its help lists the valid options.
                vars(parsed).setdefault("parser", self)
            return parsed, unknown
        cut = words.index("--")
        words, operands = words[:cut], words[cut + 1 :]
        if self.get_default("command_line") is not None:
            parsed, unknown = self.parse_known_args(words, namespace)
            parsed.command_line = operands
            return parsed, unknown
        words += [
            _OPERAND + word if re.match(r"-(?![0-9]+\Z)", word) else word for word in operands
        ]
        parsed, unknown = self.parse_known_intermixed_args(words, namespace or argparse.Namespace())
        vars(parsed).update({name: _unmask(value) for name, value in vars(parsed).items()})
        return parsed, _unmask(unknown)

    def error(self, message: str) -> NoReturn:
        hint = _command_hint(self.prog, message) or f"Try: {self.prog} --help"
        self.exit(EXIT_USAGE, redact(f"{self.prog}: {message}. {hint}\n"))


def _command_hint(program: str, message: str) -> str:
    """Return a hint if argparse's error `message` is about an unknown command, else ""."""
    found = re.search(r"COMMAND: invalid choice: '(.*?)'.* \(choose from (.*)\)", message)
    if found is None:
        return ""
    typed, commands = found[1], re.findall(r"[\w-]+", found[2])
    if "://" in typed:
        return f"Options follow the command: {program} COMMAND --endpoints {typed}"
    word = _SYNONYMS.get(f"{program} {typed}") or _SYNONYMS.get(typed, typed)
    close = difflib.get_close_matches(word, commands, n=1, cutoff=0.75)
    return f"Did you mean: {program} {close[0]}" if close else ""


def _unmask(value: Any) -> Any:
    if isinstance(value, list):
        return [_unmask(item) for item in value]
    return value.removeprefix(_OPERAND) if isinstance(value, str) else value


if TYPE_CHECKING:
    Commands = argparse._SubParsersAction[Parser]


def add_parser(commands: Commands, name: str, summary: str, details: str = "") -> Parser:
    """Add a subcommand without any options.

    Args:
        summary: a lower-case phrase for the list of commands. It also opens the command's own help.
        details: further sentences for the command's own help.
    """
    description = f"{summary[0].upper()}{summary[1:]}. {details}".rstrip()
    return commands.add_parser(name, help=summary, description=description)


def add_command(
    commands: Commands, name: str, run: str, summary: str, details: str = ""
) -> argparse.ArgumentParser:
    """Add a subcommand that calls the cluster, with the --endpoints and --json options.

    Args:
        run: the function that implements the command, as `module:function`.
    """
    parser = add_parser(commands, name, summary, details)
    parser.add_argument(
        "--endpoints",
        metavar="URL,…",
        help="comma-separated URLs of nodes or of an ingress (default: $DSS_ENDPOINTS, or else the "
        "local ports of dss up)",
    )
    add_json(parser)
    parser.set_defaults(run=run)
    return parser


def add_json(parser: argparse.ArgumentParser) -> None:
    """Add the --json option."""
    parser.add_argument("--json", action="store_true", help="print the result as JSON")


def add_yes(parser: argparse.ArgumentParser) -> None:
    """Add the --yes option to a destructive command (confirmation.py)."""
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def add_require_complete(parser: argparse.ArgumentParser, text: str) -> None:
    """Add --require-complete, which is the default, and its negation. `text` is the help."""
    parser.add_argument("--require-complete", action=argparse.BooleanOptionalAction, default=True,
                        help=f"{text} (default: on)")  # fmt: skip


def add_wait(parser: argparse.ArgumentParser, default_s: float, text: str) -> None:
    """Add the --wait option, with `text` as its help."""
    parser.add_argument("--wait", type=seconds, default=default_s, metavar="SECONDS",
                        help=f"{text} (default: {default_s:g})")  # fmt: skip


def add_counts(parser: argparse.ArgumentParser) -> None:
    """Add the --lock, --queue and --cache options: the number of nodes of each role."""
    for role, default in (("lock", 3), ("queue", 3), ("cache", 2)):
        parser.add_argument(
            f"--{role}", type=_count, default=default, metavar="N",
            help=f"number of {role} nodes, {'an odd number ' if role == 'lock' else ''}"
            f"from 1 to {NODES_PER_ROLE_MAX} (default: {default})",
        )  # fmt: skip


def add_group(commands: Commands, name: str, summary: str) -> Commands:
    """Add a command group such as `dss lock`, and return the object that takes its subcommands."""
    return add_parser(commands, name, summary).add_subparsers(metavar="COMMAND", required=True)


def bounded_int(text: str, low: int, high: int) -> int:
    """Parse an integer argument between `low` and `high`, inclusive."""
    if not text.isascii() or not text.isdigit() or not low <= int(text) <= high:
        raise argparse.ArgumentTypeError(
            f"expected a whole number from {low} to {high}, got {text}"
        )
    return int(text)


def _count(text: str) -> int:
    return bounded_int(text, 1, NODES_PER_ROLE_MAX)


def seconds(text: str) -> float:
    """Parse a duration argument in seconds, between zero and one year."""
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value <= 365 * 86_400:
        raise argparse.ArgumentTypeError(f"expected seconds, such as 0.5 or 30, got {text}")
    return value


def size(text: str) -> int:
    """Parse a number of bytes: `1000`, `64MiB` (powers of 1024) or `1.5GB` (powers of 1000)."""
    if value := parse_size(text):
        return value
    raise argparse.ArgumentTypeError(f"expected a size such as 1000000, 64MiB or 1GB, got {text}")


def interval(text: str) -> float:
    """Parse a polling interval in seconds. The minimum is 0.1."""
    value = seconds(text)
    if value < 0.1:
        raise argparse.ArgumentTypeError(f"expected at least 0.1 seconds, got {text}")
    return value

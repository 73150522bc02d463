"""The command-line options that the benchmarks share."""

import argparse
from collections.abc import Callable, Iterable
from pathlib import Path


def new_parser(
    module: str,
    description: str | None,
    seconds: float | None,
    rounds: int | None,
    output: Path | None = None,
) -> argparse.ArgumentParser:
    """Return a parser with these defaults for --seconds, --rounds and, if given, --output."""
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    add = parser.add_argument
    add("--seconds", type=positive(float), default=seconds, help="duration of each measurement")
    add("--rounds", type=positive(int), default=rounds, help="measurements per workload")
    if output:
        add("--output", type=Path, default=output, help="the JSON result file")
    return parser


def positive(kind: Callable[[str], float]) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not kind(text) > 0:
            raise argparse.ArgumentTypeError("expected a positive number")
        return kind(text)

    return number


def checkout(text: str) -> Path:
    """Parse the path of a checkout of DSS."""
    if not (Path(text) / "nodes" / "dss").is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of DSS: it has no nodes/dss")
    return Path(text)


def add_choices(
    parser: argparse.ArgumentParser, option: str, known: Iterable[str], description: str
) -> None:
    """Add an option whose value is a comma-separated list. The default is all of `known`."""
    names = list(known)

    def split(text: str) -> list[str]:
        named = [part.strip() for part in text.split(",") if part.strip()]
        if unknown := [part for part in named if part not in names]:
            raise argparse.ArgumentTypeError(f"unknown {', '.join(unknown)}; see --help")
        return named

    help_text = f"{description}, from {','.join(names)}"
    parser.add_argument(option, type=split, default=names, help=help_text)

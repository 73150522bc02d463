"""The ledger: a file with one JSON line per completed seed, and statistics over all of them.

Lines are appended as seeds finish, so an interrupted run can resume. Each line includes a digest of
the source code, because all seeds in a ledger must have run the same code.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

import dss
from simulation.runner import Outcome

SIMULATED: Final = ("base", "server/common", "server/core", "server/engine", "server/storage")
"""The product packages that run in the simulation."""
RANGES_MAX: Final = 8
"""The most seed ranges that a report lists. Selecting one workload produces hundreds of ranges."""


class Line(msgspec.Struct):
    """One line of the results file: a seed's outcome, its duration and a hash of the source."""

    code: str
    seconds: float
    outcome: Outcome


_decode = msgspec.json.Decoder(Line).decode
_encode = msgspec.json.Encoder().encode


def code_digest() -> str:
    """Return a hash of all source files that the simulation runs."""
    digest = hashlib.blake2b(digest_size=6)
    product = Path(dss.__file__).parent
    for folder in (*(product / package for package in SIMULATED), Path(__file__).parent):
        assert folder.is_dir(), folder
        for path in sorted(folder.rglob("*.py")):
            digest.update(path.read_bytes())
    return digest.hexdigest()


class Ledger:
    """Reads and appends to the file of per-seed outcomes that lets a long run resume.

    Raises ValueError if the file was written by different code or for a different duration.
    """

    def __init__(self, path: Path, seconds: float) -> None:
        self._path = path
        self._seconds = seconds
        self._code = code_digest()
        self.outcomes: dict[int, Outcome] = {}
        if path.exists():
            for text in path.read_bytes().splitlines():
                self._read(_decode(text))

    def _read(self, line: Line) -> None:
        if (line.code, line.seconds) != (self._code, self._seconds):
            raise ValueError(
                f"{self._path} has {line.seconds:g} s seeds from code {line.code}, but this run "
                f"has {self._seconds:g} s seeds from {self._code}: start a new file"
            )
        self.outcomes[line.outcome.seed] = line.outcome

    def add(self, outcome: Outcome) -> None:
        self.outcomes[outcome.seed] = outcome
        with self._path.open("ab") as file:
            file.write(_encode(Line(self._code, self._seconds, outcome)) + b"\n")

    def report(self) -> str:
        """Return the statistics of all recorded seeds as text."""
        return f"code {self._code}, {self._seconds:g} s a seed\n{report(self.outcomes.values())}"


def report(outcomes: Iterable[Outcome]) -> str:
    """Return summary statistics of `outcomes` as a Markdown table."""
    outcomes = sorted(outcomes, key=lambda each: each.seed)
    totals: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    for each in outcomes:
        totals.update(each.totals)
        faults.update(each.faults)
    failed = [each.seed for each in outcomes if each.failure]
    ends = sorted(each.converge_ms for each in outcomes) or [0.0]
    worst = max(outcomes, key=lambda each: each.converge_ms, default=None)
    cpu_s = sum(each.cpu_s for each in outcomes) / max(1, len(outcomes))
    return "\n".join(
        (
            f"| seeds | {len(outcomes):,} ({_ranges([each.seed for each in outcomes])}) |",
            "|---|---|",
            f"| failed | {len(failed)} {failed or ''} |",
            f"| CPU a seed | {cpu_s:.2f} s |",
            f"| converged after the heal | at most {ends[-1] / 1000:.2f} s "
            f"(seed {worst.seed if worst else 0}), 99 % within "
            f"{ends[int(0.99 * (len(ends) - 1))] / 1000:.2f} s, half within "
            f"{ends[len(ends) // 2] / 1000:.2f} s |",
            f"| totals | {_figures(totals)} |",
            f"| faults | {_figures(faults)} |",
        )
    )


def _figures(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {counts[name]:,}" for name in sorted(counts) if counts[name])


def _ranges(seeds: list[int]) -> str:
    """Format sorted seeds as ranges, such as `1-40, 51-60`."""
    parts: list[list[int]] = []
    for seed in seeds:
        if parts and parts[-1][1] == seed - 1:
            parts[-1][1] = seed
        else:
            parts.append([seed, seed])
    if len(parts) > RANGES_MAX:
        return f"among {seeds[0]}-{seeds[-1]}"
    return ", ".join(f"{first}-{last}" if first < last else f"{first}" for first, last in parts)

"""Test a seeded sample of mutants. A second run with the same seed resumes the first."""

import argparse
import shutil
import signal
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from tools.mutants.judge import Result, batches, find_killer, score
from tools.mutants.operators import mutants_of
from tools.mutants.probes import LINES_MAX, instrument
from tools.mutants.sample import Mutant, digest, draw
from tools.mutants.sandbox import Case, Sandbox

HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[1]
OUTPUT: Final = ROOT / "build/mutants"
AREAS: Final = tomllib.loads((HERE / "areas.toml").read_text())
EQUIVALENT: Final = tomllib.loads((HERE / "equivalent.toml").read_text())


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tools.mutants", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=1, help="selects the sample (default: 1)")
    add("--count", type=int, default=150, help="the size of the sample (default: 150)")
    add("--exclude", type=Path, nargs="+", default=[], metavar="FILE", help="earlier results")
    add("--only", nargs="+", default=[], metavar="ID", help="test these mutants again")
    add("--survivors", action="store_true", help="test the survivors again")
    add("--unit", action="store_true", help="omit the slow and process tests")
    add(
        "--budget", type=float, default=20, metavar="SECONDS",
        help="the time per mutant for unit tests, and again for slow tests (default: 20)",
    )  # fmt: skip
    return parser.parse_args()


def load_results(path: Path) -> dict[str, Result]:
    """Return the latest result of each mutant."""
    results = msgspec.json.Decoder(Result).decode_lines(path.read_bytes())
    return {result.mutant.id: result for result in results}


class Area:
    """The code of one area, and the tests that pass on it without a mutation."""

    def __init__(self, name: str, sandbox: Sandbox) -> None:
        self._name, self._sandbox = name, sandbox
        self._sources = {path: sandbox.read(path) for path in sandbox.glob(AREAS[name]["code"])}
        self._offsets = {path: index * LINES_MAX for index, path in enumerate(self._sources)}
        self._cases: list[Case] = []

    def mutants(self) -> list[Mutant]:
        return [each for item in self._sources.items() for each in mutants_of(self._name, *item)]

    def measure(self) -> None:
        """Record what each test executes. A record lasts until the area or test file changes."""
        caches = {
            file: OUTPUT / f"coverage-{digest(self._sources, file, self._sandbox.read(file))}.json"
            for file in self._sandbox.glob(AREAS[self._name]["tests"])
        }
        # A test that hangs ends its run, so the remaining files need another.
        while missing := [file for file, cache in caches.items() if not cache.exists()]:
            cases = self._run_with_probes(missing)
            for file in {case.file for case in cases}:
                own = [case for case in cases if case.file == file]
                caches[file].write_bytes(msgspec.json.encode(own))
        for cache in caches.values():
            for case in msgspec.json.decode(cache.read_bytes(), type=list[Case]):
                if case.outcome == "passed":
                    self._cases.append(case)
                else:
                    print(f"not used ({case.outcome} without a mutation): {case.id}")

    def _run_with_probes(self, files: list[str]) -> list[Case]:
        print(f"{self._name}: measuring the coverage of {len(files)} test files", flush=True)
        sandbox = self._sandbox
        sandbox.reset_probes(len(self._sources))
        probed = {path: instrument(self._sources[path], at) for path, at in self._offsets.items()}
        with sandbox.patched(probed):
            cases = sandbox.run(files, {})
        if not cases:
            sys.exit(f"cannot run {' '.join(files)}:\n{sandbox.output()}")
        return cases

    def test(self, mutant: Mutant, budget_s: float, *, unit_only: bool) -> Result:
        source, offset = mutant.apply(self._sources[mutant.path]), self._offsets[mutant.path]
        compile(source, mutant.path, "exec")  # A syntax error must not count as a kill.

        def mutated(cases: Sequence[Case]) -> list[Case]:
            with self._sandbox.patched({mutant.path: source}):
                return self._sandbox.run_cases(cases)

        reaching = [case for case in self._cases if offset + mutant.statement_line in case.reached]
        allowed = [case for case in reaching if not (unit_only and case.is_slow)]
        first, last = mutant.function_lines
        selected = list(batches(allowed, range(offset + first, offset + last + 1), budget_s))
        killers = (find_killer(batch, mutated, self._sandbox.run_cases) for batch in selected)
        killer = next(filter(None, killers), "")
        return Result(mutant, killer, sum(map(len, selected)), len(reaching))


def run(options: argparse.Namespace, sandbox: Sandbox, ledger: Path) -> list[Result]:
    excluded = {name for path in options.exclude for name in load_results(path)}
    areas = {name: Area(name, sandbox) for name in AREAS}
    mutants = [mutant for area in areas.values() for mutant in area.mutants()]
    results = load_results(ledger)
    if options.only:
        sample = pending = [mutant for mutant in mutants if mutant.id in options.only]
        if unknown := set(options.only) - {mutant.id for mutant in sample}:
            sys.exit(f"no such mutant in the present code: {', '.join(sorted(unknown))}")
    else:
        sample = draw(mutants, options.seed, options.count, excluded)
        done = set(results)
        if options.survivors:
            done = {name for name in done if results[name].killed_by or name in EQUIVALENT}
        pending = [mutant for mutant in sample if mutant.id not in done]
    print(f"{len(sample)} of {len(mutants)} mutants selected, {len(pending)} to test")
    for name in sorted({mutant.area for mutant in pending}):
        areas[name].measure()
    for number, mutant in enumerate(pending, 1):
        started = time.monotonic()
        result = areas[mutant.area].test(mutant, options.budget, unit_only=options.unit)
        results[mutant.id] = result
        with ledger.open("ab") as file:
            file.write(msgspec.json.encode(result) + b"\n")
        verdict = f"killed by {result.killed_by}" if result.killed_by else "survived"
        took_s = time.monotonic() - started
        print(f"[{number}/{len(pending)}] {mutant.id} ({took_s:.0f} s) {verdict}", flush=True)
    return [results[mutant.id] for mutant in sample]


def report(results: Sequence[Result]) -> None:
    for result in sorted(results, key=lambda each: (each.mutant.path, each.mutant.line)):
        mutant = result.mutant
        if not result.killed_by and mutant.id not in EQUIVALENT:
            tests = f"{result.tests_selected} of the {result.tests_reaching} tests that reach it"
            print(f"\n{mutant.id} {mutant.path}:{mutant.line} survived {tests}\n{mutant.diff()}")
    print()
    for name in AREAS:
        if in_area := [result for result in results if result.mutant.area == name]:
            print(f"{name:14} {score(in_area, EQUIVALENT)}")
    print(f"{'total':14} {score(results, EQUIVALENT)}")


def main() -> None:
    options = parse_arguments()
    if not all(map(shutil.which, ("ip", "setpriv", "unshare"))):
        sys.exit("make mutants needs Linux, with ip, setpriv and unshare on the PATH")
    for path in options.exclude:
        if not path.is_file():
            sys.exit(f"--exclude: {path} is not a file. Results are in {OUTPUT}/seed-N.jsonl")
    # In a background job SIGINT is ignored, and the tests would inherit that setting.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    OUTPUT.mkdir(parents=True, exist_ok=True)
    ledger = OUTPUT / f"seed-{options.seed}.jsonl"
    ledger.touch()
    try:
        with (
            tempfile.TemporaryDirectory(prefix="dss-", ignore_cleanup_errors=True) as folder,
            closing(Sandbox(ROOT, Path(folder))) as sandbox,
        ):
            report(run(options, sandbox, ledger))
    except KeyboardInterrupt:
        sys.exit("interrupted: run the same command to resume")
    print(f"the results are in {ledger.relative_to(ROOT)}")


if __name__ == "__main__":
    main()

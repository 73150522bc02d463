"""Measure all published figures, and rewrite them in the manual and the README.

It takes about 45 minutes on two idle cores. The pages change only once every step has a result. If
a step fails, repeat it with --only. With an empty --only=, the pages get the stored results.
"""

import argparse
import json
import sys
import time
from pathlib import Path

from benchmarks import cli
from benchmarks.publish import pages, steps
from benchmarks.publish.results import Result

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks/results/published"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.publish", description=__doc__)
    cli.add_choices(parser, "--only", steps.STEPS, "steps to measure")
    only = parser.parse_args().only
    if only:
        if missing := steps.missing():
            sys.exit("\n".join(missing))
        measure(only)
    if lacking := [step for step in steps.STEPS if not _file(step).exists()]:
        sys.exit(f"some steps have no result: run again with --only {','.join(lacking)}")
    publish()


def measure(only: list[str]) -> None:
    RESULTS.mkdir(parents=True, exist_ok=True)
    # An interrupted run must not leave an earlier run's results among its own.
    for step in only:
        _file(step).unlink(missing_ok=True)
    _file("setup").write_text(json.dumps(steps.describe_setup()))
    for number, step in enumerate(only, 1):
        print(f"=== {step} ({number} of {len(only)}): {steps.STEPS[step]}", flush=True)
        began_s = time.monotonic()
        outcome = "done" if steps.run(step, _file(step)) else "FAILED"
        print(f"=== {step}: {outcome} after {time.monotonic() - began_s:.0f} s", flush=True)


def publish() -> None:
    from benchmarks.load import plots  # matplotlib is optional, and `main` reports its absence.

    results = {step: Result(_file(step)) for step in steps.STEPS}
    texts = pages.render(ROOT, results, json.loads(_file("setup").read_text()))
    plots.draw_overload(results["load"].found, ROOT / "docs/images/overload.png")
    plots.draw_scale_out(results["load"].found, ROOT / "docs/images/scale-out.png")
    for page, text in texts.items():
        (ROOT / page).write_text(text)
    print(f"Rewrote the two plots, and the figures in {', '.join(texts)}")


def _file(name: str) -> Path:
    return RESULTS / f"{name}.json"


if __name__ == "__main__":
    main()

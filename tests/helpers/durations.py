"""A pytest plugin that records the duration of every test, and lists the slowest ones."""

from collections import Counter
from contextlib import suppress
from pathlib import Path, PurePosixPath

import pytest

SUMMARY_ROWS = 5
FOLDER_DEPTH = 3
"""The summary adds up the tests of each folder down to this depth, such as tests/unit/client."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--record-durations",
        metavar="FILE",
        type=Path,
        help="write the duration of every test to FILE, and list the slowest ones",
    )


def pytest_configure(config: pytest.Config) -> None:
    path = config.getoption("record_durations")
    if path and not hasattr(config, "workerinput"):
        config.pluginmanager.register(DurationRecorder(path))


class DurationRecorder:
    """Adds up each test's setup, call and teardown, in the process that receives all reports."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.tests: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.tests[report.nodeid] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not self.tests:
            return
        files: Counter[str] = Counter()
        folders: Counter[str] = Counter()
        for test, seconds in self.tests.items():
            file = test.partition("::")[0]
            files[file] += seconds
            folders["/".join(PurePosixPath(file).parent.parts[:FOLDER_DEPTH]) + "/"] += seconds

        terminalreporter.section(f"slowest folders, files and tests of {self.tests.total():.0f} s")
        for durations in (folders, files, self.tests):
            for name, seconds in durations.most_common(SUMMARY_ROWS):
                terminalreporter.write_line(f"{seconds:7.1f} s  {name}")

        rows = [f"{seconds:.3f}\t{test}\n" for test, seconds in self.tests.most_common()]
        with suppress(OSError):  # The checkout may be read-only.
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self.path.write_text("".join(rows), errors="backslashreplace")
            terminalreporter.write_line(f"all durations: {self.path}")

"""Runs tests on a copy of the working tree, in Linux namespaces.

A mutant may signal the wrong process or connect to the wrong host. The tests therefore get their
own process ids and network. The kernel also ends all their processes when pytest or this tool ends.
"""

import json
import os
import shutil
import subprocess
import sysconfig
import time
import venv
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from tools.mutants import probes

ISOLATE: Final = (
    "setpriv", "--pdeathsig=KILL",
    "unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child",
    # The limit stops a mutant that fills the memory.
    "sh", "-c", 'ip link set lo up && ulimit -d 8000000 && "$@"; exit $?', "sh",
)  # fmt: skip
PYTEST: Final = ("--tb=line", "-p", "xdist.plugin", "-p", "tools.mutants.plugin")
TIMEOUT_S: Final = 300.0
"""The limit for collection, and for a test whose duration is unknown."""
EXIT_TIMEOUT_S: Final = 10.0


class Case(msgspec.Struct, frozen=True):
    """One execution of a test. If it hangs or crashes pytest, its outcome remains `running`."""

    id: str
    outcome: str
    duration_s: float = 0.0
    is_slow: bool = False
    reached: frozenset[int] = frozenset()

    @property
    def file(self) -> str:
        return self.id.partition("::")[0]

    @property
    def has_failed(self) -> bool:
        return self.outcome in ("failed", "running")

    @property
    def timeout_s(self) -> float:
        """The duration may omit the start of a shared cluster, so slow tests get more slack."""
        return (30 if self.is_slow else 5) + 4 * self.duration_s


class Sandbox:
    def __init__(self, root: Path, folder: Path) -> None:
        self.folder, self.tree = folder, folder / "tree"
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        for name in subprocess.check_output(command, cwd=root, text=True).split("\0"):
            if (root / name).is_file():
                (self.tree / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(root / name, self.tree / name)
        # Tests replace PYTHONPATH, so only an environment makes all children import the copy.
        venv.create(folder / "venv", symlinks=True)
        [packages] = folder.glob("venv/lib/*/site-packages")
        paths = [self.tree / "nodes", self.tree / "operator", sysconfig.get_path("purelib")]
        (packages / "sandbox.pth").write_text("".join(f"{path}\n" for path in paths))
        (packages / "mutant_probes.py").write_text(probes.MODULE.format(path=f"{folder}/reached"))
        self.reset_probes(1)
        self._server = self._start_server()

    def _start_server(self) -> subprocess.Popen[bytes]:
        (scratch := self.folder / "tmp").mkdir()
        env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TMPDIR": str(scratch)}
        for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPATH", "PYTEST_ADDOPTS"):
            env.pop(name, None)
        command = [*ISOLATE, f"{self.folder}/venv/bin/python", "-um", "tools.mutants.fork_server"]
        with (self.folder / "output").open("a") as output:
            return subprocess.Popen(
                command, bufsize=0, cwd=self.tree, env=env, start_new_session=True,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=output,
            )  # fmt: skip

    def close(self) -> None:
        with self._server:
            self._server.kill()

    def output(self) -> str:
        """Return the end of pytest's output."""
        return (self.folder / "output").read_text(errors="replace")[-3_000:]

    def reset_probes(self, modules: int) -> None:
        (self.folder / "reached").write_bytes(bytes(modules * probes.LINES_MAX))

    def read(self, path: str) -> str:
        return (self.tree / path).read_text()

    def glob(self, patterns: Sequence[str]) -> list[str]:
        found = {path for pattern in patterns for path in self.tree.glob(pattern)}
        return sorted(str(path.relative_to(self.tree)) for path in found)

    @contextmanager
    def patched(self, sources: Mapping[str, str]) -> Iterator[None]:
        originals = {path: self.read(path) for path in sources}
        self._write(sources)
        try:
            yield
        finally:
            self._write(originals)

    def _write(self, sources: Mapping[str, str]) -> None:
        for name, source in sources.items():
            path = self.tree / name
            path.write_text(source)
            # Python would reuse the bytecode after an edit of equal size in the same second.
            for cached in path.parent.glob(f"__pycache__/{path.stem}.*"):
                cached.unlink()

    def run_cases(self, cases: Sequence[Case]) -> list[Case]:
        """Run the tests in this order, up to the first failure."""
        files = sorted({case.file for case in cases})
        return self.run(["-x", *files], {case.id: case.timeout_s for case in cases})

    def run(self, arguments: Sequence[str], timeouts_s: Mapping[str, float]) -> list[Case]:
        """Run the tests in `timeouts_s`, or all if it is empty. Return [] if collection fails."""
        (self.folder / "selected").write_text(json.dumps(list(timeouts_s)))
        scratch = self.folder / "tmp"
        shutil.rmtree(scratch, ignore_errors=True)
        scratch.mkdir(exist_ok=True)
        (self.folder / "journal").write_text("")
        (self.folder / "ended").unlink(missing_ok=True)
        requests, responses = self._server.stdin, self._server.stdout
        assert requests is not None
        assert responses is not None
        with suppress(BrokenPipeError):
            requests.write(msgspec.json.encode([*PYTEST, *arguments]) + b"\n")
            cases = self._follow(timeouts_s)
            requests.write(b"\n")
            if responses.readline():
                return cases
        raise SystemExit(f"the sandbox has failed. It needs user namespaces:\n{self.output()}")

    def _follow(self, timeouts_s: Mapping[str, float]) -> list[Case]:
        cases: dict[str, Case] = {}
        deadline, partial, is_running = time.monotonic() + TIMEOUT_S, "", True
        with (self.folder / "journal").open() as journal:
            while is_running and time.monotonic() < deadline:
                time.sleep(0.02)
                is_running = self._server.poll() is None and not (self.folder / "ended").exists()
                *lines, partial = (partial + journal.read()).split("\n")
                for line in lines:
                    case = msgspec.json.decode(line, type=Case)
                    cases[case.id] = case
                    if case.outcome == "running":
                        deadline = time.monotonic() + timeouts_s.get(case.id, TIMEOUT_S)
                    elif timeouts_s and (case.has_failed or len(cases) == len(timeouts_s)):
                        is_running = False  # The result is known, and pytest is slow to exit.
                    else:
                        deadline = time.monotonic() + EXIT_TIMEOUT_S
        return list(cases.values())

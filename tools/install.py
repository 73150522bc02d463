"""`python3 tools/install.py VENV [EXTRA…]`: install this checkout and the named extras into VENV.

The script returns immediately if the installation is up to date, because the Makefile runs it
before every target. It also repairs an interrupted installation (kill -9, a full disk, a power
loss):

* The stamp file `VENV/.installed-EXTRA` is deleted before any change and written last. It holds a
  hash of the installation's inputs, such as pyproject.toml. A changed hash triggers a reinstall.
* A package is partially installed if its RECORD is missing, or lists a file that is missing or has
  the wrong size. Its metadata is deleted, so that pip reinstalls it.
* An environment whose Python is broken or too old is created again.
* A lock on pyproject.toml allows one installation at a time. pip inherits the lock, and keeps it if
  this script is killed.

The script uses only the standard library, because nothing is installed yet.
"""

import contextlib
import csv
import fcntl
import hashlib
import importlib.util
import io
import os
import select
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO

ROOT = Path(__file__).resolve().parent.parent
PYTHON_MIN = (3, 15)
"""The Makefile runs this script only with such a Python."""
METADATA_FILES = ("pyproject.toml", "nodes/dss/__init__.py")
"""The files that define the package's metadata. The second one has the version."""
BASE = "base"
"""The pseudo-extra that stands for the package and its required dependencies, which every
installation includes. Like each real extra, it has an `.installed-NAME` marker file.
"""
FREE_BYTES_MIN = 50 * 1024 * 1024
"""The free disk space below which a failed installation is blamed on a full disk.

It is half the size of an installation. The check is needed because some failures on a full disk do
not mention the cause.
"""
PROGRESS_INTERVAL_S = 10
"""The interval between progress lines when the output is not a terminal."""


class InstallError(Exception):
    """The installation failed. The message tells the user why, and what to do next."""


class Progress:
    """Shows progress: one updating line on a terminal, or else a new line every few seconds."""

    def __init__(self) -> None:
        self._began = self._last_line_s = time.monotonic()
        self._terminal = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"

    def show(self, status: str) -> None:
        now = time.monotonic()
        if self._terminal:
            width = shutil.get_terminal_size().columns - 1
            print(f"\r\x1b[K{f'  {now - self._began:.0f} s  {status}'[:width]}", end="", flush=True)
        elif now - self._last_line_s >= PROGRESS_INTERVAL_S:
            self._last_line_s = now
            print(f"  {now - self._began:.0f} s  {status:.100}", flush=True)

    def end(self) -> float:
        """Clear the progress line, and return the elapsed time in seconds."""
        if self._terminal:
            print("\r\x1b[K", end="")
        return time.monotonic() - self._began


class Venv:
    """A virtual environment, which may be missing or only partially installed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.python = path / "bin/python"

    def version(self) -> str:
        """Return the environment's Python version, such as "3.15", or "" if it is unusable.

        An environment without pyvenv.cfg is unusable, since its pip would install system-wide. So
        is one whose Python is too old.
        """
        program = "import sys; print(sys.prefix); print('%d.%d' % sys.version_info[:2])"
        try:
            result = subprocess.run([self.python, "-c", program], capture_output=True, check=True)
        except OSError, subprocess.CalledProcessError:
            return ""
        prefix, version = os.fsdecode(result.stdout).splitlines()
        is_supported = tuple(map(int, version.split("."))) >= PYTHON_MIN
        return version if is_supported and Path(prefix).resolve() == self.path.resolve() else ""

    def fingerprint(self) -> str:
        """Return a hash that changes when a reinstall is needed, or "" if the venv is unusable.

        The hash covers the Python version, the metadata and, for a read-only checkout, the code.
        """
        version = self.version()
        parts = [version.encode(), *((ROOT / name).read_bytes() for name in METADATA_FILES)]
        if not os.access(ROOT, os.W_OK):  # a read-only checkout is copied; see install_source()
            parts += [file.read_bytes() for file in sorted(ROOT.glob("[no]*/**/*.py"))]
        return version and hashlib.sha256(b"\0".join(parts)).hexdigest()

    def installed_extras(self) -> set[str]:
        """Return the extras that are fully installed and up to date."""
        fingerprint = self.fingerprint()
        stamps = self.path.glob(".installed-*")
        return {
            stamp.name.removeprefix(".installed-")
            for stamp in stamps
            if fingerprint and stamp.read_text().strip() == fingerprint
        }

    def repair(self) -> bool:
        """Remove the remains of interrupted installs. Return True if Python and pip are usable."""
        for site in self.path.glob("lib/python*/site-packages"):
            for leftover in site.glob("~*"):  # pip renames files to ~* before it deletes them
                remove(leftover)
            for info in site.glob("*.dist-info"):
                if not is_complete(info):
                    remove(info)
        version = self.version()
        if not version:
            for link in self.path.glob("bin/python*"):
                remove(link)
            # The packages of another Python would only take up space.
            for library in self.path.glob("lib/python*"):
                if library.name != f"python{sysconfig.get_python_version()}":
                    remove(library)
        return any(self.path.glob(f"lib/python{version}/site-packages/pip-*.dist-info"))


def is_complete(info: Path) -> bool:
    """Return True if every file in a package's RECORD exists and has the recorded size."""
    try:
        with open(info / "RECORD", newline="", encoding="utf-8") as record:
            rows = [row for row in csv.reader(record) if row and not row[0].endswith(".pyc")]
        for name, _, size in rows:
            found = (info.parent / name).stat().st_size
            # Scripts outside site-packages can differ in size, because pip rewrites the shebang.
            if size and (not found if name.startswith("..") else found != int(size)):
                return False
        return bool(rows)
    except OSError, ValueError:
        return False


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def install_source(folder: Path) -> tuple[list[str], Path]:
    """Return the options and the source directory for a `pip install` of this checkout.

    A writable checkout is installed in editable mode. A read-only one is copied to `folder` first.
    """
    if os.access(ROOT, os.W_OK):
        return ["-e"], ROOT
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copyfile(ROOT / name, folder / name)
    for name in ("nodes", "operator"):
        shutil.copytree(ROOT / name, folder / name, copy_function=shutil.copyfile)
    return [], folder


def run(arguments: list[str], lock: IO[bytes], progress: Progress) -> None:
    """Run a command, showing its latest output line as progress. Raises InstallError."""
    environ = os.environ | {"PYTHONUNBUFFERED": "1", "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    process = subprocess.Popen(
        arguments, cwd=ROOT, env=environ, pass_fds=[lock.fileno()],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    assert process.stdout is not None
    output = b""
    while True:
        last = output.decode("utf-8", "replace").rstrip().rpartition("\n")[2].strip()
        progress.show(last or "creating the environment")
        if select.select([process.stdout], [], [], 1)[0]:
            more = os.read(process.stdout.fileno(), 65_536)
            if not more:
                break
            output = (output + more)[-20_000:]
    if process.wait():
        progress.end()
        text = output.decode("utf-8", "replace")
        print("\n".join(text.splitlines()[-15:]), file=sys.stderr)
        free = shutil.disk_usage(nearest_existing(Path(sys.argv[1]).absolute())).free
        full = "No space left on device" in text or free < FREE_BYTES_MIN
        raise InstallError(
            "the disk is full: free some space, then run the command again"
            if full
            else "the installation failed, see above. Run the command again to resume"
        )


def install(venv: Venv, extras: list[str], lock: IO[bytes], progress: Progress) -> None:
    had = venv.installed_extras()
    venv.path.mkdir(parents=True, exist_ok=True)
    for stamp in venv.path.glob(".installed*"):
        stamp.unlink()
    if not venv.repair():
        if importlib.util.find_spec("ensurepip") is None:
            raise InstallError(
                f"{sys.executable} cannot create virtual environments (no ensurepip). "
                "On Debian and Ubuntu: sudo apt install python3-venv"
            )
        run([base_python(venv), "-m", "venv", str(venv.path)], lock, progress)
    with tempfile.TemporaryDirectory() as folder:
        arguments, directory = install_source(Path(folder))
        target = f"{directory}[{','.join(extras)}]" if extras else str(directory)
        if "dev" in extras:
            # Most modules of the development tools are never imported, and compiling them all
            # delays the first test run. Python compiles the others on first use.
            arguments.insert(0, "--no-compile")
        run([str(venv.python), "-m", "pip", "install", *arguments, target], lock, progress)
    fingerprint = venv.fingerprint()
    for extra in {*had, BASE, *extras}:
        (venv.path / f".installed-{extra}").write_text(f"{fingerprint}\n")


def base_python(venv: Venv) -> str:
    """Return the path of a Python interpreter outside `venv`, with which to create `venv`."""
    python = str(getattr(sys, "_base_executable", sys.executable))
    inside = Path(python).absolute().is_relative_to(venv.path)
    return os.path.realpath(python) if inside else python


@contextlib.contextmanager
def locked() -> Iterator[IO[bytes]]:
    """Hold a file lock, so that only one run of install.py at a time uses this checkout."""
    with open(ROOT / "pyproject.toml", "rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(
                "another installation from this folder is in progress: waiting for it …", flush=True
            )
            fcntl.flock(lock, fcntl.LOCK_EX)
        except OSError:  # some network file systems do not support locks
            pass
        yield lock


def nearest_existing(path: Path) -> Path:
    """Return `path` if it exists, or else its closest existing parent."""
    return next(each for each in (path, *path.parents) if each.exists())


def main(path: Path, extras: list[str]) -> None:
    venv = Venv(path)
    if {BASE, *extras} <= venv.installed_extras():
        return
    if not os.access(nearest_existing(path), os.W_OK):
        home = Path.home()
        raise InstallError(
            f"{nearest_existing(path)} cannot be written. Put the program and its data elsewhere: "
            f"make up VENV={home}/dss-venv ARGS='--data-dir {home}/dss-data'"
        )
    progress = Progress()
    with locked() as lock:
        if {BASE, *extras} <= venv.installed_extras():  # a concurrent installation did the work
            return
        shown = min(str(path), os.path.relpath(path), key=len)
        print(f"installing into {shown} …", flush=True)
        try:
            install(venv, extras, lock, progress)
        finally:
            seconds = progress.end()
        print(f"✔ installed in {shown} ({seconds:.0f} s)", flush=True)


if __name__ == "__main__":
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")
    try:
        main(Path(sys.argv[1]).absolute(), sys.argv[2:])
    except InstallError as failed:
        sys.exit(str(failed))
    except OSError as error:
        subject = error.filename or "the installation"
        sys.exit(f"{subject}: {error.strerror}. Fix that, then run the command again")
    except KeyboardInterrupt:
        sys.exit("stopped: run the same command again to resume")

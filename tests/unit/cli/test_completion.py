"""`dss completion`, in real shells."""

import os
import select
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

DSS = shlex.join([sys.executable, "-m", "dss.cli.main"])
CASES = {
    "dss dem": "demo",
    "dss lock expl": "explain",
    "dss queue redr": "redrive",
    "dss up --deta": "--detach",
    "dss completion fi": "fish",
    "dss down --data-dir my-d": "my-data",
    "dss config check --env-file my-s": "my-settings",
}
SETUP = {
    "bash": (["--norc", "--noprofile"], f'eval "$({DSS} completion bash)"'),
    "zsh": (["-f"], f'autoload compinit; compinit -u -D; eval "$({DSS} completion zsh)"'),
}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "my-data").mkdir()
    (tmp_path / "my-settings").touch()
    return tmp_path


def require(shell: str) -> str:
    return shutil.which(shell) or pytest.skip(f"{shell} is not installed")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("shell", SETUP)
def test_tab__completes_commands_options_and_paths(shell: str, folder: Path) -> None:
    options, setup = SETUP[shell]
    program = require(shell)
    terminal, child = os.openpty()
    process = subprocess.Popen(
        [program, *options, "-i"], stdin=child, stdout=child, stderr=child, cwd=folder,
        env=os.environ | {"HOME": str(folder), "TERM": "xterm"}, start_new_session=True,
    )  # fmt: skip
    os.close(child)

    def type_line(line: str) -> None:
        os.write(terminal, f"{line}\n".encode())
        seen = b""
        while b"<42>" not in seen:
            assert select.select([terminal], [], [], 60)[0], seen
            seen += os.read(terminal, 4096)

    try:
        # The function records each completed command line.
        type_line(f'{setup}; dss() {{ echo "$*" >> typed; }}; PS1="<$((6 * 7))>"; echo')
        type_line("".join(f"{line}\t\n" for line in CASES) + "PS1='$ '; exit")
        while process.poll() is None and select.select([terminal], [], [], 60)[0]:
            try:
                os.read(terminal, 4096)
            except OSError:  # the shell has exited
                break
    finally:
        process.kill()
        process.wait()
        os.close(terminal)
    typed = (folder / "typed").read_text().splitlines()
    completed = [line.split()[-1].rstrip("/") for line in typed]
    assert completed == list(CASES.values())


@pytest.mark.slow
@pytest.mark.smoke
def test_fish__completes_commands_options_and_paths(folder: Path) -> None:
    script = f"function dss; end; {DSS} completion fish | source"
    script += "".join(f"; complete -C '{line}' | head -n 1" for line in CASES)
    done = subprocess.run(
        [require("fish"), "--no-config", "-c", script], cwd=folder, capture_output=True, text=True,
        env=os.environ | {"HOME": str(folder)}, timeout=60,
    )  # fmt: skip
    assert done.stderr == ""
    assert [line.split()[0].rstrip("/") for line in done.stdout.splitlines()] == [*CASES.values()]


def test_other_commands__do_not_import_the_completion_library() -> None:
    code = "import sys, dss.cli.main as m; m.build_parser(); sys.exit('shtab' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0

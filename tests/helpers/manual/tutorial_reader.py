"""Follow the tutorial as a reader does: in an empty directory, with a cluster of its own."""

import shlex
import time
from pathlib import Path

from helpers.manual.examples import TUTORIAL, Command, commands, examples
from helpers.manual.shell import PATH, TIMEOUT_S, Shell, assert_printed, run_shell, save
from helpers.processes.dss_up import dss
from tools.cluster.local import ROLE_OFFSET, clean_environment
from tools.cluster.ports import free_base_port

POLLED = ("cat ", "grep ", "dss queue peek ")
"""Commands that show the worker's progress. A reader who is too early repeats them."""


def type_command(shell: Shell, command: Command, location: str) -> None:
    """Run a command, which must succeed and print what the page shows."""
    text = command.text.replace("dss up", f"dss up --base-port {shell.base_port}")
    deadline = time.monotonic() + (TIMEOUT_S if text.startswith(POLLED) else 0)
    while True:
        code, got = shell.run(text)
        try:
            assert code == 0, f"{location}: {text} exited with {code}:\n{got}"
            return assert_printed(command.shown, got, f"{location}: {text}")
        except AssertionError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(0.2)


def follow_tutorial(folder: Path, requirement: str | None = None) -> Path:
    """Run every step in `folder`, and return the project's directory.

    The first step installs `requirement`. Without one, the steps use this environment's DSS.
    """
    base_port = free_base_port()
    ports = [base_port + offset + n for offset in ROLE_OFFSET.values() for n in (1, 2)]
    endpoints = ",".join(f"http://127.0.0.1:{port}" for port in ports)
    env = clean_environment() | {"DSS_ENDPOINTS": endpoints, "PATH": PATH}
    for name in ("PYTHONPATH", "PYTHONUNBUFFERED"):
        env.pop(name, None)
    # As in pyproject.toml, turn off the plugins of the development tools.
    env["PYTEST_ADDOPTS"] = "-p no:kmock -p no:locust -p no:schemathesis"
    shell = Shell(folder, base_port, env)
    shell.timeout_s = 900  # for pip
    install, *steps = examples(TUTORIAL)
    try:
        if requirement:
            text = install.text.replace("/path/to/dss", shlex.quote(requirement))
            run_shell(shell, install._replace(text=text))
            folder = Path(shell.run("pwd")[1])
            assert shell.run("command -v dss")[1] == str(folder / ".venv/bin/dss")
        for step in steps:
            if step.file:
                save(step, folder)
                continue
            assert step.language == "console", step.location
            for command in commands(step):
                type_command(shell, command, step.location)
    finally:
        shell.close()
        dss("down", "--data-dir", str(folder / ".dss"))
    return folder

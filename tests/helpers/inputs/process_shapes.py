"""Shell scripts that start processes in every way that could escape a stop.

All their processes work in one folder, which identifies them independently of how DSS finds them.
"""

from contextlib import suppress
from pathlib import Path

import psutil

from helpers.waiting import wait_until

STEP = """
trap 'echo cleaning up; sleep 0.2 && touch "$1.cleaned"; exit 1' TERM
touch "$1.started"
while :; do sleep 600 & wait; done
"""
"""A step whose cleanup writes to its output, and needs a further process."""

POLITE = {
    "script": "sh step.sh script; touch next-step",
    "pipeline": "sh step.sh pipeline >/dev/null | cat",
    "background": "sh step.sh background & wait",
    "daemon": "(env -i setsid nohup /bin/sh step.sh daemon >/dev/null 2>&1 &); sleep 600",
    "suspended": "sh step.sh suspended & until [ -e suspended.started ]; do sleep 0.05; done\n"
    "kill -STOP $!; wait",
}
STUBBORN = {
    "deaf": "(trap '' TERM; touch deaf.started; sleep 600) & wait",
    "forking": "trap 'while :; do (sleep 600 &); sleep 0.2; done' TERM\n"
    "touch forking.started; sleep 600 & wait",
}
SHAPES = POLITE | STUBBORN


class Shapes:
    """One script that runs the named shapes side by side."""

    def __init__(self, folder: Path, *names: str) -> None:
        self.folder, self.names = folder.resolve(), names or tuple(SHAPES)
        folder.mkdir()
        (folder / "step.sh").write_text(STEP)
        for name in self.names:
            (folder / f"{name}.sh").write_text(SHAPES[name])
        *others, last = self.names
        body = "".join(f"sh {name}.sh &\n" for name in others)
        body += f"sh {last}.sh; wait" if others else SHAPES[last]
        (folder / "main.sh").write_text(f"cd {self.folder}\n{body}\n")
        self.command = ["sh", str(folder / "main.sh")]

    def wait_for_start(self) -> None:
        wait_until("every shape has started", lambda: self._having("started") == {*self.names}, 90)

    def running(self) -> list[psutil.Process]:
        found = psutil.process_iter(["cwd"])
        return [process for process in found if process.info["cwd"] == str(self.folder)]

    def wait_for_end(self) -> None:
        wait_until("every process has ended", lambda: not self.running(), 60)

    def assert_stopped(self) -> None:
        """Check that no process is left, and that each step could clean up."""
        assert self.running() == []
        assert self._having("cleaned") == POLITE.keys() & self.names
        assert not (self.folder / "next-step").exists()

    def close(self) -> None:
        while processes := self.running():
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()

    def _having(self, suffix: str) -> set[str]:
        return {path.stem for path in self.folder.glob(f"*.{suffix}")}

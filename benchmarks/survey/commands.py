"""The `dss` command, beside `dss --version`, which only starts it."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from benchmarks.survey import app, cache, http, locks, queues, tasks
from benchmarks.survey.rows import VALUE, WAIT_S, Job, Step, Trial, job, rows_of

DSS = str(Path(sys.executable).with_name("dss"))


def _output(t: Trial, *command: str, stdin: str = "") -> str:
    process = subprocess.run(
        command, input=stdin, env=t.bed.env, capture_output=True, text=True, timeout=WAIT_S,
        check=False,
    )  # fmt: skip
    if process.returncode:
        raise RuntimeError(f"{command[:4]} exited with {process.returncode}: {process.stderr}")
    return process.stdout


def _lists(words: str, item: str, prepare: Step | None = None, fixture: Step | None = None) -> Job:
    """Return a job whose command must print `item` once for each item of the input.

    `words` and `item` are format strings.
    """

    async def command(t: Trial) -> int:
        return _output(t, DSS, *words.format(t=t).split()).count(item.format(t=t))

    return Job("", command, prepare, fixture)


def _prints(
    words: str,
    text: str,
    prepare: Step | None = None,
    fixture: Step | None = None,
    more: Callable[[Trial], list[str]] = lambda t: [],
) -> Job:
    """Return a job whose command, with the arguments from `more`, must print `text`."""

    async def command(t: Trial) -> int:
        output = _output(t, DSS, *words.format(t=t).split(), *more(t))
        return t.size * (text.format(t=t) in output)

    return Job(f"dss {words}", command, prepare, fixture)


version = _prints("--version", "dss ")


@job("python -c pass")
async def python(t: Trial) -> int:
    return t.size * (not _output(t, sys.executable, "-c", "pass"))


@job(prepare=queues.new_queue)
async def send(t: Trial) -> int:
    return len(
        _output(t, DSS, "queue", "send", t.name, "-", stdin=f"{VALUE}\n" * t.size).splitlines()
    )


@job(fixture=queues.backlog)
async def backup(t: Trial) -> int:
    """Back up the whole cluster. The command reads the backup again, and fails if it is wrong."""
    return t.size * bool(_output(t, DSS, "backup", "--to", str(t.bed.folder / "backups")))


def _pairs(t: Trial) -> list[str]:
    return [word for key in t.keys for word in (key, VALUE)]


_JOBS = [
    ("status", 1, _prints("status", "queue-1", fixture=http.many_queues)),
    ("lock list", 10, _lists("lock list {t.prefix}", "{t.prefix}", fixture=locks.held_locks)),
    ("queue list", 1, _lists("queue list {t.prefix}", "{t.prefix}", fixture=http.many_queues)),
    ("queue send", 10, send),
    (
        "queue receive",
        10,
        _lists("queue receive {t.name} --max {t.size} --ack", "order", queues.backlog),
    ),
    (
        "queue peek",
        1,
        _lists("queue peek {t.name} --max {t.size}", "order", fixture=queues.backlog),
    ),
    (
        "queue redrive",
        10,
        _prints("queue redrive {t.name} --json", "{t.size}", queues.dead_letters),
    ),
    (
        "task history",
        1,
        _lists("task history {t.name} --max {t.size}", "echo", fixture=tasks.history),
    ),
    (
        "task cancel --all",
        10,
        _prints("task cancel {t.name} --all --yes --json", "{t.size}", tasks.waiting_tasks),
    ),
    ("schedule list", 5, _lists("schedule list {t.name}", "{t.prefix}", fixture=tasks.schedules)),
    (
        "workflow timeline",
        1,
        _prints(f"task status {app.QUEUE} {{t.prepared}}", "step 0", fixture=tasks.long_run),
    ),
    ("cache list", 10, _lists("cache list {t.prefix}", "{t.prefix}", fixture=cache.values)),
    (
        "cache get-many",
        10,
        _prints("cache get-many", VALUE, fixture=cache.values, more=lambda t: t.keys),
    ),
    ("cache set-many", 10, _prints("cache set-many --json", "{t.size}", more=_pairs)),
]

ROWS = rows_of(
    "cli",
    ("start", 1, version, python),
    *((feature, size, subject, version) for feature, size, subject in _JOBS),
)

BACKUP_ROWS = rows_of("cli", ("backup", 100, backup, version))
"""These must run first, because a backup would include the data of the other rows."""

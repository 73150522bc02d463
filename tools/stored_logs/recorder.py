"""Runs the cases on the state machines of whichever `dss` package is on the module path."""

import sys
from importlib import import_module
from typing import Any, Final

from tools.stored_logs.cases import CASES, Case
from tools.stored_logs.log import Log
from tools.stored_logs.model import Kind, StoredLog, lowered, modules_with, save

PACKAGES: Final[dict[Kind, tuple[str, ...]]] = {
    "locks": ("core.locks", "server.core.locks"),
    "queues": ("core.queueing", "core.queues", "server.core.queues"),
    "metadata": ("core.meta", "core.metadata", "server.core.metadata"),
}
"""Where the releases keep each state machine."""


def new_machine(kind: Kind) -> Any:
    for package in PACKAGES[kind]:
        try:
            module = import_module(f"dss.{package}.machine")
        except ModuleNotFoundError:
            continue
        if kind == "queues":
            return module.QueueMachine(0)
        return module.LockMachine() if kind == "locks" else module.MetaMachine()
    raise LookupError(f"this release has none of {PACKAGES[kind]}")


def record(case: Case, level: int) -> StoredLog:
    log = Log(new_machine(case.kind), level)
    real_limits = {
        limit: getattr(module, limit) for limit in case.limits for module in modules_with(limit)
    }
    with lowered(case.limits):
        log.elect()
        log.raise_to(max(case.since, level - case.levels_behind))
        case.write(log)
        log.snapshot()
    return StoredLog(case.write.__name__, case.kind, case.limits, real_limits, log.steps)


def main(level: int) -> None:
    save(level, [record(case, level) for case in CASES if case.since <= level])


if __name__ == "__main__":
    main(int(sys.argv[1]))

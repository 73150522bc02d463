"""Runs one sequence on a service's simulator, and shrinks it if it fails."""

import gc
import importlib
import logging
import time
import traceback
from typing import Final, NamedTuple, Protocol, cast

from simulation.sequences.events import Events
from simulation.sequences.shrinker import shrink
from simulation.sequences.state import State

SERVICES: Final = {
    "locks": "simulation.scripted.locks",
    "queues": "simulation.scripted.queues",
    "cache": "simulation.cache.availability",
}


class Service(Protocol):
    """The functions of a module in `SERVICES`. Each is deterministic."""

    def initial_state(self, seed: int) -> State: ...

    def sequence(self, seed: int) -> Events: ...

    def simulate(self, seed: int, events: Events) -> list[float]:
        """Return the recovery time in ms of each check that required progress.

        Raises an exception if availability or safety is violated.
        """


class Outcome(NamedTuple):
    seed: int
    events: Events
    recoveries_ms: list[float]
    cpu_s: float
    failure: str = ""
    """A traceback, or "" if the sequence passed."""


def prepare(service: str) -> None:
    """Silence the nodes' logs, and spare the garbage collector the imported modules."""
    logging.disable()
    load(service)
    gc.freeze()
    gc.set_threshold(50_000)


def load(name: str) -> Service:
    return cast(Service, importlib.import_module(SERVICES[name]))


def replay(name: str, seed: int, events: Events) -> Outcome:
    service = load(name)
    started = time.process_time()
    try:
        recoveries_ms, failure = service.simulate(seed, events), ""
    except Exception:
        recoveries_ms, failure = [], traceback.format_exc()
    return Outcome(seed, events, recoveries_ms, time.process_time() - started, failure)


def run_seed(name: str, seed: int, *, shrink_runs: int = 300) -> Outcome:
    """Run a seed's sequence. If it fails, return the outcome of the shrunk sequence."""
    service = load(name)
    outcome = replay(name, seed, service.sequence(seed))
    if not outcome.failure or not shrink_runs:
        return outcome
    events = shrink(
        service.initial_state(seed),
        outcome.events,
        lambda candidate: bool(replay(name, seed, candidate).failure),
        runs_max=shrink_runs,
    )
    return replay(name, seed, events)

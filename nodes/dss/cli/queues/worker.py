"""`dss worker`: imports a `Worker` from the user's code, and runs it."""

import argparse
import importlib
import importlib.util
import inspect
import os
import sys

from dss.base.client_identity import name_clients
from dss.base.errors import Invalid
from dss.cli.common.connect import sdk_headers
from dss.cli.queues.reloader import RELOAD_GRACE_S, Supervisor, attach_to_supervisor
from dss.client import Worker, sync
from dss.client.worker.program_exit import supervise_exit

_OPTIONS = (
    "queues", "concurrency", "processes", "max_tasks", "max_memory_mib", "grace",
    "requeue_on_shutdown", "health",
)  # fmt: skip


def worker(args: argparse.Namespace) -> int:
    """Run the worker until a signal stops it."""
    if args.reload:
        _split_target(args.target)  # no change to the code can correct this mistake
        args.grace = RELOAD_GRACE_S if args.grace is None else args.grace
        args.requeue_on_shutdown = True
        if not attach_to_supervisor():
            Supervisor(args.argv, args.target, args.grace).run()
            return 0
    if args.endpoints:  # the module may connect while it is imported
        os.environ["DSS_ENDPOINTS"] = args.endpoints
    name_clients(args.target)
    sys.path.insert(0, os.getcwd())
    if os.environ.get("DJANGO_SETTINGS_MODULE") and importlib.util.find_spec("django"):
        importlib.import_module("django").setup()
    found = _load(args.target)
    given = {name: getattr(args, name) for name in _OPTIONS}
    found.configure(**{name: value for name, value in given.items() if value is not None})
    if isinstance(found, Worker):
        found.main(headers=sdk_headers())
    elif found.client is None:
        with sync.connect(headers=sdk_headers()) as found.client:
            found.run()
    else:
        found.run()
    supervise_exit()
    return 0


def _split_target(target: str) -> tuple[str, str]:
    """Return the module and the name of `module:name`, or raise Invalid."""
    module_name, _, name = target.partition(":")
    name = name or "worker"
    parts = module_name.split(".")
    if not all(part.isidentifier() for part in (*parts, name)) or module_name.endswith(".py"):
        raise Invalid(
            f"{target!r:.200} is not MODULE:NAME: write shop.tasks:worker for the variable "
            "`worker` in shop/tasks.py"
        )
    return module_name, name


def _load(target: str) -> Worker | sync.Worker:
    """Return the worker that `module:name` names. An error in the module keeps its traceback."""
    module_name, name = _split_target(target)
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        raise Invalid(
            f"there is no module {module_name!r}: run this command in the project's directory, or "
            "set PYTHONPATH"
        ) from None
    found = getattr(module, name, None)
    if inspect.isfunction(found) and not inspect.iscoroutinefunction(found):
        found = found()
    if not isinstance(found, Worker | sync.Worker):
        workers = [
            key for key, value in vars(module).items() if type(value) in (Worker, sync.Worker)
        ]
        advice = f"try {module_name}:{workers[0]}" if workers else "create one with Worker(…)"
        raise Invalid(f"{module_name}:{name} is not a Worker: {advice}")
    return found

"""The arguments of `dss worker` and `dss worker-health`."""

import sys
from functools import partial
from typing import TYPE_CHECKING

from dss.base.limits import BATCH_ITEMS_MAX, WORKER_PROCESSES_MAX
from dss.cli.common.options import add_parser, bounded_int, seconds

if TYPE_CHECKING:
    from dss.cli.common.options import Commands


def add_worker(commands: Commands) -> None:
    """Add `dss worker` and `dss worker-health`."""
    worker = add_parser(
        commands, "worker", "run a task worker until Ctrl-C",
        "The options override those of the Worker object. If DJANGO_SETTINGS_MODULE is set, Django "
        "is set up first.",
    )  # fmt: skip
    worker.set_defaults(run="dss.cli.queues.worker:worker")
    worker.add_argument(
        "target", metavar="MODULE[:NAME]",
        help="a Worker, or a function that returns one, such as shop.tasks:worker; the module may "
        "be in the current directory, and NAME defaults to worker",
    )  # fmt: skip
    worker.add_argument(
        "--queue", dest="queues", action="append", metavar="NAME",
        help="receive only from this queue; can be repeated",
    )  # fmt: skip
    for option, most, text in (
        ("--concurrency", BATCH_ITEMS_MAX, "the most tasks at once in each process"),
        ("--processes", WORKER_PROCESSES_MAX, "run the tasks in N child processes"),
        ("--max-tasks", sys.maxsize, "replace a child process after N tasks"),
        ("--max-memory-mib", sys.maxsize, "replace a child process that has used more than N MiB"),
    ):
        worker.add_argument(
            option, type=partial(bounded_int, low=1, high=most), metavar="N", help=text
        )
    worker.add_argument(
        "--grace", type=seconds, metavar="SECONDS",
        help="how long running tasks get to finish after SIGTERM (default: the worker's setting)",
    )  # fmt: skip
    worker.add_argument(
        "--requeue-on-shutdown", action="store_true", default=None,
        help="requeue a task that outlasts the grace period without using up an attempt",
    )  # fmt: skip
    worker.add_argument(
        "--endpoints", metavar="URL,…",
        help="comma-separated URLs of nodes or of an ingress, unless the module names its own "
        "(default: $DSS_ENDPOINTS, or else the local ports of dss up)",
    )  # fmt: skip
    worker.add_argument(
        "--reload", action="store_true",
        help="for development: restart the worker when a Python file changes; needs watchfiles, "
        "implies --requeue-on-shutdown, and makes 2 the default of --grace",
    )  # fmt: skip
    worker.add_argument(
        "--health", metavar="ADDRESS",
        help="serve the HTTP probes /livez and /readyz: 8080 for that port of 127.0.0.1, :8080 "
        "for all interfaces, or IP:8080",
    )  # fmt: skip
    _add_worker_health(commands)


def _add_worker_health(commands: Commands) -> None:
    health = add_parser(
        commands, "worker-health", "check that a worker is ready, as a container's health check",
        "The exit code is 0 if it is, and otherwise 1.",
    )  # fmt: skip
    health.set_defaults(run="dss.cli.queues.worker_health:worker_health")
    health.add_argument("address", metavar="ADDRESS", help="the value of dss worker --health")
    health.add_argument(
        "--live", action="store_true",
        help="check liveness, which also passes while the worker starts or shuts down",
    )  # fmt: skip

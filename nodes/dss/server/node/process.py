"""Runs one node as a process, for `dss node`."""

import contextlib
import logging
import sys
from collections.abc import Mapping
from typing import Final

import uvloop

from dss.base.errors import EXIT_CONFIG, EXIT_FAILED, ConfigProblem, CorruptData
from dss.server.config.config import load_node_config
from dss.server.config.nodes import NodeConfig
from dss.server.node.node import Node
from dss.server.observe import logs, resources
from dss.server.storage.identity import access_errors

log = logging.getLogger("dss.node")

SWITCH_INTERVAL_S: Final = 0.0005
TERMINATION_LOG: Final = "/dev/termination-log"
"""This file exists only in a Kubernetes pod."""


def prepare_process(config: NodeConfig, name: str, *, has_queues: bool) -> None:
    """Configure the logging and the interpreter of a process, before it starts any thread."""
    logs.configure(config.log_level, config.log_format, node_id=name)
    # By default, a thread that returns from fsync may wait 5 ms for the GIL.
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    if has_queues:
        resources.use_one_heap()


def run(environ: Mapping[str, str]) -> int:
    """Run a node until SIGTERM or SIGINT, and return the exit code (78 for bad configuration)."""
    try:
        config = load_node_config(environ)
    except ConfigProblem as problem:
        print(problem.message, file=sys.stderr)
        return EXIT_CONFIG
    prepare_process(config, config.node_id, has_queues=config.role == "queue")
    try:
        with access_errors():
            return uvloop.run(Node(config).run())
    except ConfigProblem as problem:
        print(problem.message, file=sys.stderr)
        _write_termination_log(problem)
        return EXIT_CONFIG
    except CorruptData as problem:
        log.error("%s", problem.message)
        return EXIT_FAILED


def _write_termination_log(problem: ConfigProblem) -> None:
    """Put the reason for an exit into the pod's status, where the operator reads it."""
    with contextlib.suppress(OSError), open(TERMINATION_LOG, "r+", encoding="utf-8") as file:
        file.write(problem.message)

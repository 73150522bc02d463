"""Shows an interactive user what is blocking a lock request that has to wait."""

import argparse
import contextlib
import sys
import threading
from collections.abc import Iterator
from typing import Final

from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, segment
from dss.cli.common.output import Output, duration

NOTICE_DELAY_S: Final = 1.0


@contextlib.contextmanager
def wait_notice(args: argparse.Namespace) -> Iterator[None]:
    """Print what is blocking the lock `args.name` if the `with` block lasts more than a second.

    Nothing is printed with --json, or if standard error is not a terminal.
    """
    if args.json or args.wait <= NOTICE_DELAY_S or not sys.stderr.isatty():
        yield
        return
    finished = threading.Event()

    def print_notice() -> None:
        if finished.wait(NOTICE_DELAY_S):
            return
        path = f"/v1/locks/{segment(args.name)}/explain"
        with contextlib.suppress(CliError):
            summary = http_client(args).request("lock", "GET", path).json()["summary"]
            if not finished.is_set():
                wait = duration(1_000 * args.wait)
                head = f'waiting up to {wait} for lock "{args.name}":'
                Output(False, sys.stderr).show(None, head, *(f"  {line}" for line in summary))

    threading.Thread(target=print_notice, name="wait_notice", daemon=True).start()
    try:
        yield
    finally:
        finished.set()

"""`dss task signal`, which sends a value to a run of a workflow."""

import argparse
import secrets
import sys
import time
from shlex import quote

from dss.base.errors import EXIT_USAGE
from dss.base.limits import BODY_BYTES_MAX
from dss.cli.common.http import CliError
from dss.cli.common.json_bodies import validate
from dss.cli.common.output import Output
from dss.cli.common.suggestions import command
from dss.cli.queues.nodes import QueueClient, is_transient, with_retries
from dss.cli.queues.task_status import LOOKUP_WAIT_MS, unknown_task


def signal(args: argparse.Namespace) -> int:
    """Send a signal. All attempts have one `dedup_id`, so the run counts them once."""
    dedup_id = args.dedup_id or secrets.token_hex(12)
    body = {
        "id": args.id,
        "signal": args.name,
        "value_json": _json_text(args.value),
        "dedup_id": dedup_id,
    }
    client = QueueClient(args)
    try:
        response = with_retries(
            lambda: client.request("POST", args.queue, "/runs/signal", body, LOOKUP_WAIT_MS),
            time.monotonic() + args.wait,
        )
    except CliError as error:
        _add_advice(args, error, dedup_id)
        raise
    # A duplicate of a generated id can only be an earlier attempt of this command.
    is_duplicate = response.json()["duplicate"] and args.dedup_id is not None
    line = f'sent the signal "{args.name}" to run {args.id}'
    if is_duplicate:
        line = f"run {args.id} already has this signal: nothing was added"
    Output(args.json).show({"duplicate": is_duplicate, "dedup_id": dedup_id}, line)
    return 0


def _json_text(value: str) -> str:
    """Return the argument, or standard input for `-`, as validated JSON."""
    source = "standard input" if value == "-" else "VALUE"
    data = sys.stdin.buffer.read(BODY_BYTES_MAX + 1) if value == "-" else value.encode()
    if len(data) > BODY_BYTES_MAX:
        message = f"{source} has over {BODY_BYTES_MAX:,} bytes: store it, and send a reference"
        raise CliError(message, EXIT_USAGE, "too_large")
    try:
        return bytes(validate(data.decode("utf-8-sig"))).decode()
    except UnicodeDecodeError:
        message = f"{source} is not UTF-8 text: convert it with iconv -f ITS_ENCODING -t UTF-8"
    except ValueError as error:
        message = f"""{source} is not JSON: {error}. A string needs its quotes, as in '"yes"'"""
    raise CliError(message, EXIT_USAGE, "invalid")


def _add_advice(args: argparse.Namespace, error: CliError, dedup_id: str) -> None:
    if error.code == "unknown_run":
        error.args = unknown_task(args).args
    elif error.code in ("run_ended", "not_a_run"):
        error.args = (
            f"{error}. To see it: {command(args, 'task', 'status', args.queue, args.id)}",
        )
    elif is_transient(error):
        error.args = (
            f"{str(error).rstrip('.')}. Repeat the command with --dedup-id {quote(dedup_id)}, so "
            "that the signal counts once",
        )

"""The `dss lock` commands."""

import argparse
from collections.abc import Iterator
from contextlib import contextmanager

from dss.base.errors import EXIT_USAGE
from dss.base.limits import LIST_ITEMS_MAX
from dss.base.session_ids import SHORT_ID_CHARS, is_short_id
from dss.cli.common.confirmation import confirm, should_ask
from dss.cli.common.connect import http_client, sdk_client
from dss.cli.common.http import CliError, Problem, query, segment
from dss.cli.common.output import GOOD, PENDING, Output, Styled, duration
from dss.cli.common.suggestions import command
from dss.cli.locks.acquisition import Acquisition, close_session, open_session
from dss.cli.locks.sdk_import import importing_for_locks
from dss.cli.locks.wait_notice import wait_notice
lazy from dss.cli.locks.run import run_with_lock, unwinding_on_signals


def acquire(args: argparse.Namespace) -> int:
    """Acquire a lock. If that fails, close the session that was created for it."""
    client = http_client(args)
    session = args.session or open_session(client, args.ttl)
    try:
        ttl_s = None if args.session else args.ttl
        with wait_notice(args), _require_full_session_id(args):
            granted = Acquisition(client, args.name, session, args.shared, ttl_s).wait(args.wait)
    except CliError:
        if not args.session:
            close_session(client, session)
        raise
    result = {"name": args.name, "session": session, **granted}
    release = (
        "lock", "release", args.name, "--session", session, "--token", str(granted["token"]),
    )  # fmt: skip
    Output(args.json).show(
        result,
        f'lock "{args.name}" acquired: token {granted["token"]}, session {session}, '
        f"expires in {args.ttl:g} s without a keepalive"
        if not args.session
        else f'lock "{args.name}" acquired: token {granted["token"]}, session {session}',
        f"to release it: {command(args, *release)}",
    )
    return 0


def release(args: argparse.Namespace) -> int:
    path = f"/v1/locks/{segment(args.name)}/release"
    body = {"session": args.session, "token": args.token}
    with _require_full_session_id(args):
        result = http_client(args).request("lock", "POST", path, body).json()
    Output(args.json).show(result, f'lock "{args.name}" released')
    return 0


@contextmanager
def _require_full_session_id(args: argparse.Namespace) -> Iterator[None]:
    """Raise a usage error if the `with` block fails because --session is only a prefix of an id.

    DSS displays such prefixes in place of full session ids. The node would report the prefix as an
    expired session, which is misleading.
    """
    try:
        yield
    except Problem as problem:
        if problem.code != "session_expired" or not is_short_id(args.session or ""):
            raise
        raise CliError(
            f"--session {args.session} is a short id, the first {SHORT_ID_CHARS} characters of a "
            "session id. Use the full id: `dss lock acquire` printed it, and "
            f"`{command(args, 'lock', 'show', args.name)}` shows it if you use an admin token",
            EXIT_USAGE,
            problem.code,
        ) from None


def run(args: argparse.Namespace) -> int:
    """Hold a lock while a command runs, and return the command's exit code."""
    if not args.command_line:
        raise CliError(
            "no command given: dss lock run NAME -- COMMAND…, for example: "
            "dss lock run demo -- sleep 5",
            exit_code=2,
        )
    with importing_for_locks():
        client = sdk_client(args)
    with unwinding_on_signals(), client:
        with wait_notice(args):
            handle = client.lock(args.name, ttl=args.ttl, wait=args.wait, shared=args.shared)
            held = handle.acquire()
        return run_with_lock(handle, held, args.command_line)


def list_(args: argparse.Namespace) -> int:
    client, items, cursor = http_client(args), [], None
    while True:
        parameters = query(prefix=args.prefix or None, limit=LIST_ITEMS_MAX, cursor=cursor)
        page = client.request("lock", "GET", f"/v1/locks{parameters}").json()
        items += page["items"]
        cursor = page.get("next")
        if not cursor:
            break
    rows = [
        (
            item["name"],
            item["mode"],
            f"{item['holder']} and {item['holders'] - 1} more"
            if item["holders"] > 1
            else item["holder"],
            item["token"],
            duration(item["held_ms"]),
            item["waiting"],
            item.get("process"),
        )
        for item in items
    ]
    header = ("lock", "mode", "held by", "token", "held for", "waiting", "process")
    Output(args.json).table({"items": items}, header, rows, "no locks are held")
    return 0


def show(args: argparse.Namespace) -> int:
    lock = http_client(args).request("lock", "GET", f"/v1/locks/{segment(args.name)}").json()
    rows = [
        (
            Styled("holder", GOOD),
            h["label"],
            h["session"],
            lock["mode"],
            h["token"],
            duration(h["held_ms"]),
            h.get("process"),
        )
        for h in lock["holders"]
    ]
    rows += [
        (Styled(f"waiter {w['position']}", PENDING), w["label"], w["session"], w["mode"], None,
         duration(w["waiting_ms"]), w.get("process"))
        for w in lock["waiters"]
    ]  # fmt: skip
    header = ("", "client", "session", "mode", "token", "duration", "process")
    Output(args.json).table(lock, header, rows, f'lock "{args.name}" is free')
    hidden = lock["waiting"] - len(lock["waiters"])
    if hidden > 0 and not args.json:
        Output(False).show(None, f"and {hidden} more waiting")
    return 0


def explain(args: argparse.Namespace) -> int:
    """Print the node's explanation of what is blocking a lock."""
    found = (
        http_client(args).request("lock", "GET", f"/v1/locks/{segment(args.name)}/explain").json()
    )
    first, *more = found["summary"]
    if found["holders"] or found["waiters"]:  # only a free lock's summary names the lock
        first = f'lock "{args.name}" is {first}'
    Output(args.json).show(found, first, *more)
    return 0


def history(args: argparse.Namespace) -> int:
    """Print a lock's recent holders, newest first."""
    found = (
        http_client(args).request("lock", "GET", f"/v1/locks/{segment(args.name)}/history").json()
    )
    rows = [
        (
            past["token"],
            past["holder"],
            past["mode"],
            f"{duration(past['granted_ago_ms'])} ago",
            duration(past["held_ms"]),
            past["ended"] or "held now",
        )
        for past in found["items"]
    ]
    header = ("token", "held by", "mode", "granted", "held for", "ended")
    empty = f'no history for lock "{args.name}"'
    Output(args.json).table(found, header, rows, empty)
    return 0


def break_(args: argparse.Namespace) -> int:
    """Force-release a lock from the holders with `--token`, or from all holders."""
    client, path = http_client(args), f"/v1/locks/{segment(args.name)}"
    if args.token:
        body = {"tokens": args.token, "reason": args.reason or ""}
        found = client.request("lock", "POST", f"{path}/break", body).json()
    else:
        if should_ask(args):
            confirm(f'take lock "{args.name}" from all its holders, which may still be working?')
        found = client.request("lock", "DELETE", path + query(reason=args.reason or None)).json()
    lines = [
        f'lock "{args.name}" was force-released from {past["holder"]}, which held it for '
        f"{duration(past['held_ms'])} with token {past['token']}"
        for past in found["broken"]
    ]
    Output(args.json).show(found, *(lines or [f'lock "{args.name}" was not held']))
    return 0

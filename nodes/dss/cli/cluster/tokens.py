"""`dss tokens create`: generates a bearer token and its entry for AUTH_TOKENS."""

import argparse
import json
import os
import secrets
import sys
import time
from hashlib import sha256
from io import FileIO
from pathlib import Path
from typing import Any, Final
lazy import fcntl  # Windows does not have this module.

from dss.base.errors import ConfigProblem, Invalid
from dss.cli.common.output import Output
from dss.server.common.internal_limits import SETTING_FILE_BYTES_MAX
from dss.server.config.config import parse_watched
from dss.server.config.tokens import is_empty_list, parse_time, parse_tokens

_TOKEN_BYTES: Final = 32
_DAY_S: Final = 86_400


def create(args: argparse.Namespace) -> int:
    """Generate a token. Print it, and print its entry or add the entry to a file."""
    token = secrets.token_hex(_TOKEN_BYTES)
    entry = {"name": args.name, "role": args.role, "sha256": sha256(token.encode()).hexdigest()}
    if args.allow:
        entry["allow"] = [_rule(text) for text in args.allow]
    if args.days:
        expires = time.gmtime(time.time() + args.days * _DAY_S)
        entry["until"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", expires)
    elif args.until is not None:
        entry["until"] = args.until
    _checked_list([entry])
    if args.until and (until := parse_time(args.until)) and until.timestamp() <= time.time():
        raise Invalid(f"no token was created: --until {args.until} is in the past")
    if args.file is None:
        lines = [f"token: {token}", f"entry: {json.dumps(entry)}"]
    else:
        _add_to_file(args.file, entry)
        lines = [token]
    Output(args.json).show({"token": token, "entry": entry}, *lines)
    return 0


def _rule(text: str) -> dict[str, list[str]]:
    actions, separator, prefix = text.partition("=")
    if not separator:
        raise Invalid(f"--allow {text!r}: expected ACTION,…=PREFIX, such as queue.send=shop/")
    return {"actions": actions.split(","), "prefixes": [prefix]}


def _checked_list(entries: list[Any]) -> str:
    """Return the text of a token list. Raise Invalid if a node would reject it."""
    text = "[\n" + ",\n".join(f"  {json.dumps(entry)}" for entry in entries) + "\n]\n"
    if faults := parse_tokens(text)[1]:
        raise Invalid(f"no token was created: {faults[0].message}")
    return text


def _add_to_file(path: Path, entry: dict[str, Any]) -> None:
    try:
        if not path.exists():
            path.touch()
        with FileIO(path, "r+") as file:
            if sys.platform != "win32":
                fcntl.flock(file, fcntl.LOCK_EX)  # or a concurrent command would drop this entry
            text, entries = file.read(SETTING_FILE_BYTES_MAX + 1).decode("utf-8-sig"), []
            if text.strip() and not is_empty_list(text):
                parse_watched("AUTH_TOKENS", str(path), text)
                entries = json.loads(text)
            _overwrite(file, _checked_list([*entries, entry]).encode())
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or "it is not UTF-8 text"
        raise ConfigProblem(f"no token was created: cannot update {path}: {reason}") from error


def _overwrite(file: FileIO, content: bytes) -> None:
    """Replace a JSON file's content in place, which keeps its owner, mode and bind mounts.

    The file first grows by whitespace, so a full disk fails the command before any token is lost.
    Truncating it first could leave it empty, and the nodes would then revoke all tokens.
    """
    size = file.seek(0, os.SEEK_END)
    try:
        _write_all(file, b" " * (len(content) - size))
    except OSError:
        file.truncate(size)
        raise
    file.seek(0)
    _write_all(file, content)
    file.truncate()


def _write_all(file: FileIO, data: bytes) -> None:
    while data:
        data = data[file.write(data) :]

"""The `dss cache` commands."""

import argparse
import base64
import sys
from itertools import batched
from typing import Any

from dss.base.errors import EXIT_USAGE
from dss.base.limits import BATCH_ITEMS_MAX
from dss.base.names import has_dot_segment
from dss.base.task_state import deletion_options
from dss.cli.common.cache_requests import cache_request
from dss.cli.common.confirmation import confirm, should_ask
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, HttpClient, Problem, query, segment
from dss.cli.common.output import Output, duration
from dss.client_common.charsets import decode_text


def get(args: argparse.Namespace) -> int:
    """Print a value's raw bytes, or the value and its metadata with --json. A miss exits with 1."""
    response = cache_request(http_client(args), "GET", _value_path(args.key))
    if not args.json:
        shown = _for_display(response.body, response.headers.get("content-type") or "")
        Output(False).raw(shown if sys.stdout.isatty() else response.body)
        return 0
    version = response.headers.get("etag", "").strip('"')
    content_type, ttl_ms = response.headers.get("content-type"), response.headers.get("dss-ttl-ms")
    text = decode_text(response.body, content_type or "")
    if text is None:
        text = response.body.decode("utf-8", "replace")
    found = {"key": args.key, "value": text, "version": version, "content_type": content_type}
    Output(True).show(found | {"ttl_ms": int(ttl_ms) if ttl_ms else None})
    return 0


def set_(args: argparse.Namespace) -> int:
    raw = sys.stdin.buffer.read() if args.value == "-" else args.value.encode()
    headers = {"Content-Type": _content_type(raw)}
    if args.if_version == 0:
        headers["If-None-Match"] = "*"
    elif args.if_version is not None:
        headers["If-Match"] = f'"{args.if_version}"'
    path = _value_path(args.key, ttl_ms=_ms(args.ttl), tag=args.tag or None)
    response = cache_request(http_client(args), "PUT", path, raw=raw, headers=headers)
    version = response.headers.get("etag", "").strip('"')
    result = {"key": args.key, "version": version}
    outcome = f"written, version {version}" if version else "expired immediately because of --ttl 0"
    Output(args.json).show(result, f'"{args.key}" {outcome}')
    return 0


def get_many(args: argparse.Namespace) -> int:
    """Print the values of several keys. Missing keys are omitted and are not an error."""
    found = _batch(http_client(args), "get", "keys", args.keys)
    rows = [[item["key"], _cell(item)] for item in found]
    items = [item | {"version": str(item["version"])} for item in found]
    Output(args.json).table({"items": items}, ["key", "value"], rows, "no keys found")
    return 0


def _cell(result: dict[str, Any]) -> str:
    """Format one cache value from a `get_many` response as a table cell.

    The response holds the value as UTF-8 text or base64, whatever its real charset. This function
    therefore recovers the bytes, and decodes them with the charset in the value's content type.
    """
    is_utf8 = "value" in result
    data = result["value"].encode() if is_utf8 else base64.b64decode(result["value_base64"])
    content_type = result.get("content_type", "")
    text = decode_text(_for_display(data, content_type), content_type)
    return "(binary: use --json)" if text is None else text


def _for_display(data: bytes, content_type: str) -> bytes:
    """Remove the whitespace after JSON, in which the SDK stores hundreds of bytes of type hints."""
    return data.rstrip(b" \t\n") if content_type.startswith("application/json") else data


def set_many(args: argparse.Namespace) -> int:
    """Set several keys. This is not atomic: if one key fails, others may have been written."""
    if len(args.pairs) % 2:
        reason = f'"{args.pairs[-1]}" has no value: expected KEY VALUE KEY VALUE …'
        raise CliError(reason, EXIT_USAGE, "invalid")
    shared: dict[str, Any] = {"tags": args.tag} if args.tag else {}
    if args.ttl is not None:
        shared["ttl_ms"] = _ms(args.ttl)
    values = dict(zip(args.pairs[::2], args.pairs[1::2], strict=True))
    items = [{"key": key, "value": value, **shared} for key, value in values.items()]
    written = len(_batch(http_client(args), "set", "items", items))
    Output(args.json).show({"written": written}, f"{written} written")
    return 0


def incr(args: argparse.Namespace) -> int:
    body = {"key": args.key, "delta": args.by}
    if args.ttl is not None:
        body["ttl_ms"] = _ms(args.ttl)
    if args.ttl_from != "now":
        body["ttl_from"] = args.ttl_from
    result = cache_request(http_client(args), "POST", "/v1/cache:incr", body).json()
    Output(args.json).show({"key": args.key, **result}, str(result["value"]))
    return 0


def touch(args: argparse.Namespace) -> int:
    body = {"key": args.key, "ttl_ms": _ms(args.ttl)}
    result = cache_request(http_client(args), "POST", "/v1/cache:touch", body).json()
    expiry = "no longer expires" if args.ttl is None else f"expires in {duration(args.ttl * 1000)}"
    Output(args.json).show({"key": args.key, **result}, f'"{args.key}" {expiry}')
    return 0


def list_(args: argparse.Namespace) -> int:
    client, keys = http_client(args), set[str]()
    after: str | None = ""
    while after is not None:
        path = "/v1/cache:keys" + query(prefix=args.prefix or None, after=after or None)
        page = client.request("cache", "GET", path).json()
        keys.update(page["keys"])
        after = page["next"]
    found = sorted(keys)
    Output(args.json).table({"keys": found}, ["key"], [[key] for key in found], "no keys found")
    return 0


def delete_many(args: argparse.Namespace) -> int:
    """Delete values by key, prefix or tag. Missing keys are not an error."""
    if (bool(args.keys), args.prefix is not None, bool(args.tag)).count(True) != 1:
        raise CliError("specify exactly one of KEY, --prefix and --tag", EXIT_USAGE, "invalid")
    if args.keep_control_state is not None and args.prefix is None:
        raise CliError("--keep-control-state needs --prefix", EXIT_USAGE, "invalid")
    client = http_client(args)
    if args.tag:
        try:
            client.request("cache", "POST", "/v1/cache:forget", {"tags": args.tag})
        except Problem as problem:
            if "home" not in problem.document:
                raise
            for tag in args.tag:  # No node reaches the homes of all tags.
                client.request("cache", "POST", "/v1/cache:forget", {"tags": [tag]})
        message = f"invalidated all values tagged {' or '.join(args.tag)}"
        Output(args.json).show({"forgotten": args.tag}, message)
        return 0
    if args.prefix is not None:
        return _delete_prefix(client, args)
    deleted = len(_batch(client, "delete", "keys", args.keys))
    Output(args.json).show({"deleted": deleted}, f"{deleted} deleted")
    return 0


def _delete_prefix(client: HttpClient, args: argparse.Namespace) -> int:
    options = deletion_options(args.prefix, args.keep_control_state)
    if should_ask(args):
        which = f' that start with "{args.prefix}"' if args.prefix else ""
        risk = "" if options.get("keep_control_state") else ", including any that tasks need"
        confirm(f"delete all cache keys{which}{risk}?")
    deleted = kept = 0
    after: str | None = ""
    while after is not None:
        body = {"prefix": args.prefix, "after": after, **options}
        page = client.request("cache", "POST", "/v1/cache:delete-prefix", body).json()
        deleted += int(page["deleted"])
        kept += page.get("kept", 0)
        after = page["next"]
    Output(args.json).show({"deleted": deleted}, f"{deleted} deleted")
    if kept:
        print(f"{kept:,} kept, because tasks or rate limiters need them", file=sys.stderr)
    return 0


def _batch(client: HttpClient, verb: str, field: str, items: list[Any]) -> list[dict[str, Any]]:
    """Call a batch route in chunks, and return the results of the successful items.

    Missing keys are skipped. Any other failed item raises CliError.
    """
    done = []
    for batch in batched(items, BATCH_ITEMS_MAX, strict=False):
        body = {field: batch}
        results = client.request("cache", "POST", f"/v1/cache:{verb}", body).json()["results"]
        for item, result in zip(body[field], results, strict=False):
            if result.pop("ok"):
                done.append(result)
            elif "home" in result:
                done += _retry_item(client, verb, item)
            elif result["code"] != "not_found":
                raise CliError(f'"{result["key"]}": {result["message"]}', code=result["code"])
    return done


def _retry_item(client: HttpClient, verb: str, item: Any) -> list[dict[str, Any]]:
    """Send a batch item alone, so that it can reach its homes. Return no result for a miss."""
    if verb == "set":
        path = _value_path(item["key"], ttl_ms=item.get("ttl_ms"), tag=item.get("tags"))
        raw = item["value"].encode()
        cache_request(client, "PUT", path, raw=raw, headers={"Content-Type": _content_type(raw)})
        return [{"key": item["key"]}]
    try:
        response = cache_request(client, verb.upper(), _value_path(item))
    except Problem as problem:
        if problem.code != "not_found":
            raise
        return []
    try:
        value = {"value": response.body.decode()}
    except UnicodeDecodeError:
        value = {"value_base64": base64.b64encode(response.body).decode()}
    version, kind = response.headers.get("etag", ""), response.headers.get("content-type")
    return [{"key": item, "version": version.strip('"'), "content_type": kind, **value}]


def delete(args: argparse.Namespace) -> int:
    cache_request(http_client(args), "DELETE", _value_path(args.key))
    Output(args.json).show({"key": args.key, "deleted": True}, f'"{args.key}" deleted')
    return 0


def line(args: argparse.Namespace) -> int:
    """Print a key's MESI coherence state on every reachable cache node."""
    client, path = http_client(args), f"/v1/cache/{segment(args.key)}/line"
    if has_dot_segment(args.key):
        path = "/v1/cache:line" + query(key=args.key)
    found = client.get_from_all("cache", path) or [client.request("cache", "GET", path).json()]
    lines = sorted({view["node"]: view for view in found}.values(), key=_node)
    names = ("node", "state", "version", "home", "owner", "sharers", "phase", "epoch")
    rows = [[view.get(name) for name in names] for view in lines]
    Output(args.json).table(
        {"key": args.key, "nodes": lines}, names, rows, "no cache node responded"
    )
    return 0


def stats(args: argparse.Namespace) -> int:
    """Print the counters of every reachable cache node."""
    client, path = http_client(args), "/v1/cache:stats"
    found = client.get_from_all("cache", path) or [client.request("cache", "GET", path).json()]
    views = sorted({view["node"]: view for view in found}.values(), key=_node)
    counters = [name for name in views[0] if name != "node"]
    rows = [[name, *(view.get(name) for view in views)] for name in counters]
    header = ["", *(view["node"] for view in views)]
    Output(args.json).table({"nodes": views}, header, rows, "no counters yet")
    return 0


def _ms(ttl_s: float | None) -> int | None:
    return None if ttl_s is None else round(ttl_s * 1000)


def _node(view: dict[str, Any]) -> str:
    return str(view["node"])


def _value_path(key: str, **parameters: object) -> str:
    """Return the URL path and query for reading or writing a key's value.

    A key with an empty, `.` or `..` segment goes into the query (`/v1/cache:value?key=`), because
    URL normalization would alter it in the path.
    """
    if has_dot_segment(key):
        return "/v1/cache:value" + query(key=key, **parameters)
    return f"/v1/cache/{segment(key)}" + query(**parameters)


def _content_type(raw: bytes) -> str:
    try:
        raw.decode()
    except UnicodeDecodeError:
        return "application/octet-stream"
    return "text/plain; charset=utf-8"

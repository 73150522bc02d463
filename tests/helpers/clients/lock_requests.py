"""HTTP requests that several lock tests send to a real cluster."""

import json
import urllib.error
import urllib.request
from typing import Any

from helpers.processes.dss_up import request
from helpers.waiting import wait_until


def session(url: str, ttl_ms: int = 60_000) -> str:
    reply = request("POST", f"{url}/v1/sessions", {"ttl_ms": ttl_ms})
    assert reply.status == 201, reply
    return str(reply.body["session"])


def event_stream(url: str, query: str = "") -> Any:
    """Open the event stream, retrying while a newly started node does not know the leader."""

    def opened() -> Any:
        try:
            return urllib.request.urlopen(f"{url}/v1/locks:events?{query}", timeout=20)
        except urllib.error.HTTPError as error:
            if error.code != 503:
                raise
            return None

    return wait_until("an event stream opens", opened, 30)


def events(url: str, prefix: str, since: int, count: int) -> list[dict[str, Any]]:
    """Return `count` lock events from the node at `url`, starting after the event id `since`."""
    found: list[dict[str, Any]] = []
    with event_stream(url, f"prefix={prefix}&since={since}") as stream:
        while len(found) < count:
            line = stream.readline()
            assert line, "the stream has ended"
            if line.startswith(b"data: "):
                found.append(json.loads(line[6:]))
    return found


def newest(url: str) -> int:
    """Return the id that the lock event stream at `url` has currently reached."""
    with event_stream(url) as stream:
        while not (line := stream.readline()).startswith(b"id: "):
            assert line, "the stream has ended"
        return int(line[4:])

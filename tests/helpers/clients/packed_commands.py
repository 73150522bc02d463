"""Build lock commands as a WebSocket stream carries them: [request id, operation, arguments]."""

import msgspec

from helpers.in_process.lock_machine import sid

pack = msgspec.msgpack.encode


def create(rid, number):
    return [rid, "session.create", {"session": sid(number)}]


def acquire(rid, number, name="a", **more):
    return [rid, "acquire", {"session": sid(number), "name": name, **more}]


def requests_of(items):
    """Return `[request_id, op, args]` items as a stream passes them to its session."""
    return [(request_id, op, msgspec.Raw(pack(args))) for request_id, op, args in items]

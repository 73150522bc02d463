"""Build lock commands as a WebSocket stream carries them: [request id, operation, arguments]."""

import msgspec
from machine_world import sid

pack = msgspec.msgpack.encode


def create(rid, number):
    return [rid, "session.create", {"session": sid(number)}]


def acquire(rid, number, name="a", **more):
    return [rid, "acquire", {"session": sid(number), "name": name, **more}]

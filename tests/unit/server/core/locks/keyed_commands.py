"""Lock commands with an idempotency key."""

from dss.server.core.locks.commands import (
    KEYED_CODEC,
    Keyed,
)
from dss.server.core.machine import join_items


def keyed(key, command, digest=None):
    item = KEYED_CODEC.encode_item(0, command)
    [(_, op, args)] = KEYED_CODEC.split(join_items(1, [item]))
    return Keyed(key, digest if digest is not None else item[:32], op, args)


NAMES = [f"{at:03d}/" + "x" * 250 for at in range(100)]

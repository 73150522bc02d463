"""Parse peer lists, which are JSON arrays of `{id, host, port, peer_port}`."""

import re
from typing import Any, Final

from dss.base.limits import KIB, NODES_PER_ROLE_MAX
from dss.server.config.entries import Fault, decode_entries, show
from dss.server.config.nodes import NodeSpec

PEER_LIST_CHARS_MAX: Final = 64 * KIB
"""The length of a peer list. Nine entries need about 1 KiB, so a longer list is a mistake, and it
approaches the kernel's limit for an environment variable.
"""
ID_PATTERN: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
"""A node id must be a DNS label, because it also names the node's container and pod."""
ID_EXPECTED: Final = "1 to 63 characters of a-z, 0-9 and '-', like lock-1"
_HOST_PATTERN: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._:-]{0,251}[A-Za-z0-9])?|::1?")


def parse_peers(text: str) -> tuple[tuple[NodeSpec, ...], list[Fault]]:
    """Return the nodes of a peer list whose fields are valid, and the errors."""
    nodes, faults = decode_entries(text, NodeSpec, _field_problem, chars_max=PEER_LIST_CHARS_MAX)
    ids = set()
    for node in nodes:
        if node.id in ids:
            faults.append(Fault(f'the id "{node.id}" appears twice: expected each node once'))
        elif node.port == node.peer_port:
            faults.append(
                Fault(
                    f'"peer_port" of {node.id} is {node.port}, the same as "port": '
                    "expected a different port"
                )
            )
        ids.add(node.id)
    if len(nodes) > NODES_PER_ROLE_MAX:
        faults.append(Fault(f"expected at most {NODES_PER_ROLE_MAX} nodes, found {len(nodes)}"))
    return tuple(nodes), faults


def _field_problem(name: str, value: Any) -> str | None:
    if name in ("port", "peer_port"):
        if type(value) is not int or not 1 <= value <= 65_535:
            return f'"{name}" must be a number from 1 to 65535, found {show(value)}'
    elif not isinstance(value, str):
        return f'"{name}" must be a string, found {show(value)}'
    elif name == "id" and not ID_PATTERN.fullmatch(value):
        return f'"id" must be {ID_EXPECTED}, found {show(value)}'
    elif name == "host" and not _HOST_PATTERN.fullmatch(value):
        return f'"host" must be a host name or an address, found {show(value)}'
    return None

"""Decides which host and which role a certificate identifies."""

from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final

ROLE_URI: Final = "urn:dss:role:"
"""The prefix of the URI that limits a certificate to one node role."""

Names = Sequence[tuple[str, str]]
"""A certificate's subject alternative names, as the `ssl` module lists them."""


def identity_problem(names: Names, host: str | None, role: str) -> str:
    """Return why a certificate with `names` does not identify a node, or "" if it does.

    Args:
        host: the node's host in the membership, or None if the node is not a member yet. The
            address from which a node connects is never used, because NAT changes it.
        role: the node's role. A certificate with role URIs is valid only for those roles.
    """
    roles = [
        value.removeprefix(ROLE_URI)
        for kind, value in names
        if kind == "URI" and value.startswith(ROLE_URI)
    ]
    if roles and role not in roles:
        return f"is for {' and '.join(roles)[:100]} nodes, not for {role[:20]} nodes"
    if host is None:
        return "" if roles else f"needs the URI {ROLE_URI}{role[:20]}, as no peer list has the node"
    if any(_matches(kind, value, host) for kind, value in names):
        return ""
    if ("DNS", host) in names:
        return (
            f"has {host} as a DNS name, but an address needs the IP type. Reissue it with IP:{host}"
        )
    hosts = ", ".join(value for kind, value in names if kind != "URI")[:300] or "no host"
    return f"names {hosts}, but not the host {host}. Add it as a subject alternative name"


def _matches(kind: str, name: str, host: str) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        host = host.lower()
        return kind == "DNS" and name.lower() in (host, f"*.{host.partition('.')[2]}")
    return kind == "IP Address" and name != "<invalid>" and ip_address(name) == address

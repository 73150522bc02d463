"""Protects a node without tokens against DNS rebinding, by checking the `Host` header.

A malicious web page can point its own host name at this node's address. The browser then treats the
node as the page's own server, and lets the page read and write. The attacker's host name must be in
the public DNS, and it appears in the request's `Host`. The following names are therefore safe:

* IP addresses and `localhost`;
* the cluster's own names: the ids and hosts in the peer lists, its Kubernetes Services, and
  `ALLOWED_HOSTS`;
* names that cannot be in the public DNS: single labels (Compose services, container aliases,
  machines on a LAN), and names that end in `.local`, `.internal`, `.home.arpa`, `.lan`, `.svc` or
  `.localhost`.

A node that requires bearer tokens accepts any name, because the malicious page has no token.
"""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Final

from dss.base.errors import Forbidden
from dss.server.config.nodes import NodeSpec

ALL: Final = "*"
_PRIVATE_SUFFIXES: Final = (".local", ".internal", ".home.arpa", ".lan", ".svc", ".localhost")
"""Domain suffixes that are reserved for private use and do not exist in the public DNS."""
_ACCEPTED_CACHE_MAX: Final = 1_000


class HostAllowlist:
    """The `Host` header values that a node accepts, as a protection against DNS rebinding.

    Args:
        allowed: additional host names, in lower case. `*` allows every name.
    """

    def __init__(self, peers: Sequence[NodeSpec], allowed: Sequence[str] = ()) -> None:
        self._own_names = {*allowed, *(name for peer in peers for name in _names_of(peer))}
        self._accepted: set[str] = set()
        """A cache of accepted `Host` values, because the same few arrive with every request."""

    def check(self, headers: Mapping[str, str]) -> None:
        """Raise Forbidden if the `Host` header has a name that could be used for DNS rebinding."""
        host = headers.get("Host")
        if host is None or host in self._accepted:  # browsers always send a Host header
            return
        if not self._is_allowed(_host_name(host)):
            raise Forbidden(
                f"the request is for the host {host[:200]!r}, which is none of this cluster's "
                "names: it is refused to prevent DNS rebinding. Use an IP address or localhost, "
                "add the host to ALLOWED_HOSTS, or set AUTH_TOKENS_FILE"
            )
        if len(self._accepted) < _ACCEPTED_CACHE_MAX:
            self._accepted.add(host)

    def _is_allowed(self, name: str) -> bool:
        return (
            "." not in name
            or name.endswith(_PRIVATE_SUFFIXES)
            or name in self._own_names
            or ALL in self._own_names
            or _is_address(name)
        )


def _names_of(peer: NodeSpec) -> Iterator[str]:
    yield peer.id.lower()
    host = peer.host.lower().rstrip(".")
    yield host
    # On Kubernetes the host is pod.service-nodes.namespace.svc, and clients also use shorter forms.
    labels = host.split(".")
    if len(labels) == 4 and labels[3] == "svc":
        pod, service, namespace, _ = labels
        yield f"{pod}.{service}"
        yield f"{service}.{namespace}"
        yield f"{service.removesuffix('-nodes')}.{namespace}"


def _host_name(host: str) -> str:
    """Return a `Host` value without its port and trailing dot."""
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0].rstrip(".").lower()


def _is_address(name: str) -> bool:
    try:
        ip_address(name)
    except ValueError:
        return False
    return True

"""The endpoints that clients use by default, and those that they discover."""

import os
import re
from typing import Any, Final

_PORTS: Final = (8001, 8002, 8003, 8011, 8012, 8013, 8021, 8022)


def local_endpoints(*, tls: bool = False) -> list[str]:
    """Return the URLs of `dss up` and Compose. They use TLS if `tls` or a CA is set."""
    has_ca = any(os.environ.get(name, "").strip() for name in ("DSS_CA_FILE", "DSS_CA_PEM"))
    scheme = "https" if tls or has_ca else "http"
    return [f"{scheme}://127.0.0.1:{port}" for port in _PORTS]


def rebase_urls(cluster: Any, endpoint: str) -> None:
    """Put the nodes of a `dss serve` below the `endpoint` that returned this `GET /v1/cluster`.

    The server cannot see a proxy's path prefix. Without it, its URLs may lead to another server.
    """
    base = re.sub(r"/nodes/(lock|queue|cache)-1\Z", "", endpoint)
    for node in cluster.get("nodes", ()):
        if str(node.get("url")).endswith(path := f"/nodes/{node.get('id')}"):
            node["url"] = base + path

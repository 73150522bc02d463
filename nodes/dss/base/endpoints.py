"""The endpoints that clients use by default."""

from __future__ import annotations

import os
from typing import Final

_PORTS: Final = (8001, 8002, 8003, 8011, 8012, 8013, 8021, 8022)


def local_endpoints(*, tls: bool = False) -> list[str]:
    """Return the URLs of `dss up` and Compose. They use TLS if `tls` or DSS_CA_FILE is set."""
    scheme = "https" if tls or os.environ.get("DSS_CA_FILE", "").strip() else "http"
    return [f"{scheme}://127.0.0.1:{port}" for port in _PORTS]

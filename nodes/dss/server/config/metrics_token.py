"""The token with which the bundled Prometheus sees the names of queues in `/metrics`.

It is derived from the cluster secret, so a cluster has it without any setting. It grants nothing
else. The Compose stack computes the same value in a shell (tools/generate/render_compose.py).
"""

from hashlib import sha256
from typing import Final

METRICS_TOKEN_SUFFIX: Final = "/dss-metrics-token"  # noqa: S105 - not a secret


def metrics_token(cluster_secret: str) -> str:
    return sha256(f"{cluster_secret}{METRICS_TOKEN_SUFFIX}".encode()).hexdigest()

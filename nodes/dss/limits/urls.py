"""Parses a storage URL. It has the form of Celery's broker URL, which kombu parses."""

from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from limits.errors import ConfigurationError

from dss.base.limits import NAME_BYTES_MAX
from dss.base.names import has_dot_segment
from dss.client.transport.discovery import endpoints_of

NAMESPACE_BYTES_MAX: Final = NAME_BYTES_MAX // 2
"""The rest of a cache key holds the strategy, the window's number and a hash."""
_URL_FORM: Final = (
    "dss://[:TOKEN@]HOST:PORT[/NAMESPACE][?ssl=true|?ssl_ca_certs=FILE], with ; between nodes"
)


@dataclass(frozen=True)
class Location:
    """A cluster and a namespace in it. None selects the SDK's default, such as DSS_TOKEN."""

    endpoints: list[str] | None
    token: str | None = field(repr=False)
    ca_file: str | None
    namespace: str


def parse(uri: str, ca_file: str | None) -> Location:
    """Merge the URLs in `uri`. A token, namespace or TLS option in one of them applies to all."""
    try:
        urls = [urlsplit(one) for one in uri.split(";") if one]
        query = {name: value for url in urls for name, value in parse_qsl(url.query, True)}
        is_valid = query.keys() <= {"ssl", "ssl_ca_certs"} and all(
            url.scheme in ("dss", "async+dss")
            and bool(url.hostname) == bool(url.port)
            and (url.password or not url.username)
            for url in urls
        )
    except ValueError:
        is_valid = False
    # The message does not quote the URL, because a malformed URL may have its token anywhere.
    if not is_valid:
        raise ConfigurationError(f"a DSS URL has the form {_URL_FORM}")
    namespace = next(filter(None, (unquote(url.path).strip("/") for url in urls)), "limits")
    if has_dot_segment(namespace) or len(namespace.encode()) > NAMESPACE_BYTES_MAX:
        raise ConfigurationError(
            f"the path of a DSS URL has up to {NAMESPACE_BYTES_MAX} bytes, and no empty, . or .. "
            "segment"
        )
    ca_file = query.get("ssl_ca_certs", ca_file)
    tls = ca_file is not None or query.get("ssl", "0").lower() not in ("0", "false")
    scheme = "https" if tls else "http"
    endpoints = [f"{scheme}://{url.netloc.rpartition('@')[2]}" for url in urls if url.hostname]
    if tls and not endpoints:
        endpoints = endpoints_of(None, tls=True)
        if not all(endpoint.startswith("https://") for endpoint in endpoints):
            raise ConfigurationError("TLS is required, but DSS_ENDPOINTS has an http:// address")
    token = next((unquote(url.password) for url in urls if url.password), None)
    return Location(endpoints or None, token, ca_file or None, namespace)

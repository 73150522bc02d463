"""Turns Celery's settings into a connection to a cluster.

Celery masks a URL's password and `broker_password` wherever it prints them, so those carry the
token. It does not mask a URL's user name, or the transport options in `celery inspect stats`. A
token in either place is therefore refused.
"""

import re
import threading
from dataclasses import dataclass, field, replace
from typing import Any, Final

from celery.exceptions import ImproperlyConfigured
from kombu.utils.url import parse_url

from dss.base.errors import Indeterminate
from dss.base.limits import LABEL_CHARS_MAX
from dss.base.names import has_dot_segment
from dss.base.redaction import scrubbed
from dss.celery import ignored_options
from dss.client import sync
from dss.client.errors import RETRYABLE
from dss.client.forks import in_child
from dss.client.transport.discovery import endpoints_of

DRIVER: Final = "dss"
NAMESPACE: Final = "celery"
"""The first segment of all queue names, cache keys and lock names, unless the URL has a path."""
BEAT_NAME: Final = "celery beat"
OUTAGE: Final = (Indeterminate, *RETRYABLE)
"""The errors after which a request may succeed if it is sent again."""

_URL_FIELDS: Final = {"transport", "hostname", "port", "userid", "password", "virtual_host", "ssl"}
_URL_FORM: Final = "dss://[:TOKEN@]HOST:PORT[/NAMESPACE][?ssl=true], with ; between several nodes"
_CA_OPTIONS: Final = ("ca_certs", "ssl_ca_certs")
_LOGIN: Final = re.compile(r"(?<=://)[^:;@]*:[^;]*@")
"""Matches the `user:token@` of a URL."""


@dataclass(frozen=True)
class Cluster:
    """How to reach a cluster. Empty fields select the SDK's defaults, such as DSS_ENDPOINTS."""

    endpoints: tuple[str, ...] = field(default=(), repr=False)
    token: str | None = field(default=None, repr=False)
    ca_file: str | None = None
    prefix: str = f"{NAMESPACE}/"

    def client(self) -> sync.Client:
        """Return the client that this process uses for the cluster."""
        return _clients.get(self)


class _Clients:
    """Keeps one client per cluster until the process exits.

    Celery creates a broker connection and a result backend for each thread or greenlet, and a
    client for each of them would need an I/O thread of its own.
    """

    def __init__(self) -> None:
        self.name = "celery"
        self._clients: dict[Cluster, sync.Client] = {}
        self._mutex = threading.RLock()  # a signal handler may also send a task
        in_child(self._forked)

    def _forked(self) -> None:
        self._mutex = threading.RLock()

    def get(self, cluster: Cluster) -> sync.Client:
        key = replace(cluster, prefix="", endpoints=tuple(endpoints_of(cluster.endpoints or None)))
        with self._mutex:
            if key not in self._clients:
                made = sync.connect(
                    cluster.endpoints or None, token=key.token, ca_file=key.ca_file, name=self.name
                )
                self._clients.setdefault(key, made)
            return self._clients[key]


_clients: Final = _Clients()


def name_process(name: str) -> None:
    """Set the name under which this process will appear as a consumer or lock holder."""
    _clients.name = name[:LABEL_CHARS_MAX]


@scrubbed
def broker_cluster(connection: Any) -> Cluster:
    """Return the cluster that a `kombu.Connection` names."""
    options = connection.transport_options
    if "token" in options:
        raise ImproperlyConfigured(
            "`celery inspect stats` would reveal a token in broker_transport_options. Put it in "
            "broker_password or DSS_TOKEN instead"
        )
    names = ("hostname", "port", "userid", "password", "virtual_host", "ssl")
    first = {name: getattr(connection, name) for name in names}
    cluster = _cluster_of([first, *map(_parse, connection.alt)])
    return replace(cluster, prefix=cluster.prefix + options.get("global_keyprefix", ""))


@scrubbed
def app_cluster(app: Any, url: str | None = None) -> Cluster:
    """Return the cluster at `url`. If the URL is a bare `dss://`, return the broker's cluster.

    If the broker is not DSS either, the SDK's defaults apply.
    """
    if url and url.partition("://")[2].strip("/"):
        return _cluster_of([_parse(one) for one in url.split(";") if one])
    with app.connection_for_write() as connection:
        if connection.transport.driver_type == DRIVER:
            return broker_cluster(connection)
    return Cluster()


def without_login(url: str) -> str:
    """Remove the user name and the token from a URL."""
    return _LOGIN.sub("", url)


def _parse(url: str) -> dict[str, Any]:
    try:
        fields: dict[str, Any] = parse_url(url)
    except ValueError, TypeError:
        fields = {}
    # The message does not quote the URL, because a malformed URL may have its token anywhere.
    if "://" not in url or not fields or not fields.keys() <= _URL_FIELDS:
        raise ImproperlyConfigured(f"a DSS URL has the form {_URL_FORM}")
    return fields


def _cluster_of(urls: list[dict[str, Any]]) -> Cluster:
    """Merge parsed URLs. A token, namespace or TLS option in one of them applies to all."""

    def first(name: str) -> Any:
        return next(
            (url[name] for url in urls if url.get(name) not in (None, "", "/", False)), None
        )

    if any(url["userid"] and not url["password"] for url in urls):
        raise ImproperlyConfigured(
            "the DSS URL has a user name, which Celery would print. A token follows a colon, as in "
            "dss://:TOKEN@HOST:PORT"
        )
    if any(bool(url["hostname"]) != bool(url["port"]) for url in urls):
        raise ImproperlyConfigured(f"a DSS URL needs both a host and a port: {_URL_FORM}")
    namespace = (first("virtual_host") or NAMESPACE).strip("/")
    if has_dot_segment(namespace):
        raise ImproperlyConfigured("the path of a DSS URL must not have an empty, . or .. segment")
    tls, ca_file = _tls_of(first("ssl"))
    scheme = "https" if tls else "http"
    endpoints = [f"{scheme}://{_host(url)}:{url['port']}" for url in urls if url["hostname"]]
    if tls and not endpoints:
        endpoints = endpoints_of(None, tls=True)
        if not all(endpoint.startswith("https://") for endpoint in endpoints):
            raise ImproperlyConfigured("TLS is required, but DSS_ENDPOINTS has an http:// address")
    return Cluster(tuple(dict.fromkeys(endpoints)), first("password"), ca_file, f"{namespace}/")


def _host(url: dict[str, Any]) -> str:
    host: str = url["hostname"]
    return f"[{host}]" if ":" in host else host


def _tls_of(ssl: Any) -> tuple[bool, str | None]:
    """Return whether `broker_use_ssl` or a URL's query enables TLS, and with which CA file."""
    if isinstance(ssl, dict):
        if unknown := sorted(ssl.keys() - {*_CA_OPTIONS, "cert_reqs", "ssl_cert_reqs"}):
            raise ImproperlyConfigured(
                f"DSS does not support the TLS option {unknown[0]}. It always verifies the node's "
                "certificate, against the CAs in the option ca_certs or in DSS_CA_FILE"
            )
        if ssl.get("cert_reqs", ssl.get("ssl_cert_reqs")) in (0, "none", "CERT_NONE"):
            ignored_options.warn("the TLS options", "cert_reqs")
        return True, next((str(ssl[name]) for name in _CA_OPTIONS if ssl.get(name)), None)
    return bool(ssl) and str(ssl).lower() not in ("0", "false"), None

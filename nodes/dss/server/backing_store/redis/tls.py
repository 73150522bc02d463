"""TLS for connections to Redis, configured by the options of a `rediss://` URL."""

import os
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from redis.asyncio import Connection
from redis.exceptions import RedisError

from dss.base.trust import system_context

_FILE_OPTIONS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")


class TlsConnection(Connection):
    """A TLS connection to an IP address that verifies the certificate against the host name.

    redis-py's SSLConnection is not used, because it loads the certificates on the event loop.
    """

    def __init__(self, context: ssl.SSLContext, name: str, **options: Any) -> None:
        super().__init__(**options)
        self._tls_arguments = {"ssl": context, "server_hostname": name}

    def _connection_arguments(self) -> Mapping[str, Any]:
        return {**super()._connection_arguments(), **self._tls_arguments}


def load_context(options: Mapping[str, str]) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs and those in `ssl_ca_certs`.

    Call this function in a thread, because loading the system's CAs takes tens of milliseconds.
    Probes reconnect often, so the result is reused for up to a minute if no file has changed.

    Raises:
        RedisError: a file is unusable. The message names the file and the problem.
    """
    contents = []
    files = [options.get(name) for name in _FILE_OPTIONS]
    for path in filter(None, (*files, os.environ.get("SSL_CERT_FILE"))):
        with suppress(OSError, ValueError):
            contents.append(Path(path).read_bytes())
    return _load(tuple(options.items()), hash((*contents, time.monotonic() // 60)))


@lru_cache(maxsize=1)
def _load(items: tuple[tuple[str, str], ...], revision: int) -> ssl.SSLContext:
    options = dict(items)
    context = system_context()
    verify = options.get("ssl_cert_reqs") != "none"
    context.check_hostname = verify and options.get("ssl_check_hostname") != "false"
    context.verify_mode = ssl.CERT_REQUIRED if verify else ssl.CERT_NONE
    for name in _FILE_OPTIONS:
        if name in options:
            _check_readable(name, options[name])
    if bundle := options.get("ssl_ca_certs"):
        try:
            context.load_verify_locations(bundle)
        except OSError as error:
            raise RedisError(f"ssl_ca_certs {bundle}: expected PEM certificates") from error
    certificate, key = options.get("ssl_certfile"), options.get("ssl_keyfile")
    if certificate:
        try:
            # Without a password, OpenSSL would prompt on the terminal for an encrypted key.
            context.load_cert_chain(certificate, key, password="")
        except OSError as error:
            files = f"ssl_certfile {certificate}" + (f" and ssl_keyfile {key}" if key else "")
            raise RedisError(
                f"{files}: expected a PEM certificate and its unencrypted private key"
            ) from error
    elif key:
        raise RedisError(f"ssl_keyfile {key}: also set ssl_certfile")
    return context


def _check_readable(option: str, path: str) -> None:
    """Raise an error that names the file, which the errors of the ssl module do not."""
    try:
        open(path, "rb").close()
    except (OSError, ValueError) as error:
        raise RedisError(f"{option} {path}: {getattr(error, 'strerror', error)}") from error

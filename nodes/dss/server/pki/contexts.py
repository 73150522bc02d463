"""Builds the TLS contexts with which a node presents its certificate and verifies its peers."""

import contextlib
import os
import ssl
import tempfile
from collections.abc import Iterator
from typing import IO

from dss.base.trust import VERIFY_FLAGS
from dss.server.pki.pem import Bundle, Identity, to_pem


class Context(ssl.SSLContext):
    """A context that remembers its bundle. `get_ca_certs` omits certificates that are not CAs."""

    trusted: Bundle


def server_context(identity: Identity) -> Context:
    """Return a context that accepts TLS 1.2, and requests no certificate from clients."""
    return _context(ssl.PROTOCOL_TLS_SERVER, identity)


def mutual_context(protocol: int, identity: Identity, bundle: Bundle) -> Context:
    """Return a TLS 1.3 context for either side of a link. It verifies the other side."""
    context = _context(protocol, identity)
    context.trusted = bundle
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags = VERIFY_FLAGS
    if bundle:
        context.load_verify_locations(cadata=to_pem(bundle.values()))
    return context


def _context(protocol: int, identity: Identity) -> Context:
    context = Context(protocol)
    with _paths_of(identity) as paths:
        context.load_cert_chain(*paths, password="")
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # asyncio clients never resume a session
    return context


@contextlib.contextmanager
def _paths_of(identity: Identity) -> Iterator[tuple[str, str]]:
    """Yield the paths from which OpenSSL can load the chain and the key, as it accepts only files.

    The original files may have changed since they were parsed, and OpenSSL rejects unusual
    whitespace. So on Linux, it reads a copy in memory.
    """
    file: IO[bytes]
    with contextlib.ExitStack() as stack:
        if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
            file = stack.enter_context(open(os.memfd_create("dss-tls"), "wb"))
            path = f"/proc/self/fd/{file.fileno()}"
        elif identity.paths:
            yield identity.paths
            return
        else:
            file = stack.enter_context(tempfile.NamedTemporaryFile())
            path = file.name
        file.write((to_pem(identity.chain) + identity.key).encode())
        file.flush()
        yield path, path

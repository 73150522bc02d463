"""`dss serve`: runs locks, queues and the cache in one process, until a signal or `dss down`.

Exit codes: 0 stopped on request; 1 a node has failed, or the data directory or the port is in use;
78 a setting is invalid.
"""

import asyncio
import logging
import signal
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import uvloop

from dss.base.errors import ConfigProblem
from dss.base.limits import MIB
from dss.base.tasks import supervised
from dss.deploy.render_local import HOST
from dss.local import port_owners
from dss.local.datadir import DataDir, NodeCounts
from dss.local.options import ServeOptions
from dss.local.single_process import Settings, SingleProcess
from dss.server.common import internal_limits
from dss.server.config.config import load_variables
from dss.server.node.process import prepare_process
from dss.server.observe import resources
from dss.server.storage.identity import access_errors
lazy from dss.local.certificates import CertificateDirectory
lazy from dss.server.pki.authority import Subject

log = logging.getLogger("dss.node")

_COUNTS: Final = NodeCounts(1, 1, 1)
_STOP_POLL_INTERVAL_S: Final = 1.0
_ANY_ADDRESS: Final = {"*": HOST, "0.0.0.0": HOST, "::": "::1"}  # noqa: S104 - not bound here


def serve(options: ServeOptions, environ: Mapping[str, str]) -> int:
    """Run the server, and return the exit code.

    Raises:
        ConfigProblem: a setting is invalid, or the data directory belongs to a larger cluster.
        AlreadyRunning: another process is using the data directory.
        PortInUse: another process listens on the port.
    """
    _check_options(options, environ)
    memory_limit_mib = _memory_limit_mib(options)
    with access_errors(), DataDir(options.data_dir, options) as data:
        _check_counts(data)
        data.check_lock_data(_COUNTS.lock)
        port_owners.check_free(options.host, [options.port], options)
        if options.tls:
            environ = {**environ, **_issue_certificate(data.path / "tls", options.tls_name)}
        settings = Settings(
            data_dir=data.path,
            secret=data.secret(),
            environ=environ,
            host=options.host,
            port=options.port,
            memory_limit_mib=memory_limit_mib,
            store_mib=options.store_mib,
        )
        return uvloop.run(_run(settings, data))


def _check_options(options: ServeOptions, environ: Mapping[str, str]) -> None:
    given = {name.removesuffix("_FILE") for name, value in environ.items() if value.strip()}
    load_variables(environ, "AUTH_TOKENS", "NO_AUTH", host=options.host)
    if "TLS_CERT" in given and (options.tls or "TLS" not in given):
        raise ConfigProblem(
            "TLS_CERT_FILE is set, but would not be used. To use it, set TLS=require, and omit "
            "--tls, which creates a certificate"
        )
    uses_tls = environ.get("TLS", "").strip().lower() not in ("", "off")
    if uses_tls and not options.tls and "TLS_CERT" not in given:
        raise ConfigProblem(
            "TLS is set, but there is no certificate. Set TLS_CERT_FILE and TLS_KEY_FILE, or add "
            "--tls to create one"
        )
    if options.store_mib and "MEMORY_URL" in given:
        raise ConfigProblem(
            "--store-mib limits only the default backing store, but MEMORY_URL names another one. "
            "Remove one of the two"
        )
    if "QUEUE_MEMORY_MIB" in given:
        raise ConfigProblem(
            "QUEUE_MEMORY_MIB does not apply to dss serve, whose roles share one memory budget. "
            "Unset it, and use --memory-limit-mib"
        )


def _memory_limit_mib(options: ServeOptions) -> int:
    """Return the lower of the option and the container's limit, or else the default."""
    container_mib = (resources.container_memory_limit() or 0) // MIB
    if 0 < container_mib < internal_limits.SERVE_MEMORY_MIB_MIN:
        raise ConfigProblem(
            f"this container may use {container_mib} MiB of memory, but dss serve needs at least "
            f"{internal_limits.SERVE_MEMORY_MIB_MIN} MiB. Raise the container's limit"
        )
    given = filter(None, (options.memory_limit_mib, container_mib))
    return min(
        min(given, default=internal_limits.SERVE_MEMORY_MIB), internal_limits.QUEUE_MEMORY_MIB_MAX
    )


def _check_counts(data: DataDir) -> None:
    counts = data.saved_counts()
    if counts is not None and counts != _COUNTS and not data.is_fresh_restore():
        raise ConfigProblem(
            f"{data.path} holds a cluster of dss up {counts.as_options()}, but dss serve runs one "
            "node of each role. Use another --data-dir. To move the data, back it up and restore it"
        )


def _issue_certificate(path: Path, names: tuple[str, ...]) -> dict[str, str]:
    """Issue or renew the server's certificate in `path`, and return the variables that use it."""
    directory = CertificateDirectory(path)
    hosts = tuple(dict.fromkeys((HOST, "::1", "localhost", *names)))
    try:
        directory.issue([Subject("serve", "serve", hosts)])
    except OSError as error:
        raise ConfigProblem(f"cannot write certificates to {path}: {error.strerror}") from None
    return directory.variables("serve") | {"TLS": "require"}


async def _run(settings: Settings, data: DataDir) -> int:
    server = SingleProcess(settings)
    config = server.config
    prepare_process(config, "serve", has_queues=True)
    if config.log_level == "info":  # Each start would log a hundred uncontested elections.
        for name in ("dss.raft", "dss.metadata"):
            logging.getLogger(name).setLevel(logging.WARNING)
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, server.stop)
    host = _ANY_ADDRESS.get(settings.host, settings.host)
    address = f"[{host}]" if ":" in host else host
    url = f"{'http' if config.tls == 'off' else 'https'}://{address}:{settings.port}"
    data.save_counts(_COUNTS.lock, _COUNTS.queue, _COUNTS.cache)
    data.save_url(url)
    is_ready = asyncio.Event()

    def on_ready(_port: int) -> None:
        is_ready.set()
        log.info(
            "data in %s, memory limit %d MiB, tokens %s, TLS %s",
            data.path,
            settings.memory_limit_mib,
            "required" if config.auth_tokens else "off",
            config.tls,
        )
        if config.tls != "off" and Path(config.tls_ca_file).is_relative_to(data.path):
            log.info("clients need DSS_CA_FILE=%s", data.path / "tls" / "ca.crt")
        log.info("ready at %s (listening on %s); console: %s/ui", url, settings.host, url)

    watcher = asyncio.create_task(_watch(server, data, is_ready))
    try:
        return await server.run(on_ready)
    finally:
        watcher.cancel()


@supervised
async def _watch(server: SingleProcess, data: DataDir, is_ready: asyncio.Event) -> None:
    """Report the progress of a slow startup, and stop the server when `dss down` requests it."""
    notice_at_s = time.monotonic() + internal_limits.READY_NOTICE_MS / 1_000
    while not await asyncio.to_thread(data.stop_requested):
        if not is_ready.is_set() and time.monotonic() >= notice_at_s:
            notice_at_s += internal_limits.READY_NOTICE_MS / 1_000
            log.warning("not ready yet: %s", server.readiness())
        await asyncio.sleep(_STOP_POLL_INTERVAL_S)
    server.stop()

"""The kopf handlers: startup, login, and two watches that wake the reconcile loops.

The handlers do no work themselves. kopf's daemons, timers and create/update handlers are avoided,
because they add finalizers and annotations to the resource. Run with `python -m dss_operator` or
`kopf run -m dss_operator.handlers`.
"""

import dataclasses
import itertools
import logging
import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any, Final

import kopf

from dss.base.backoff import Backoff
from dss.base.errors import EXIT_FAILED
from dss.base.tasks import on_essential_failure
from dss_operator.clients.kube import connect
from dss_operator.runtime import Runtime
from dss_operator.settings import load_settings
from dss_operator.state import CLUSTER_LABEL, GROUP, PLURAL, VERSION

log = logging.getLogger(__name__)

WATCH_TIMEOUT_S: Final = 300
"""Restart each watch after this time, so that a silently dropped connection is noticed."""
RETRY_BACKOFF: Final = Backoff(1.0, 10.0)


class _RetryDelays:
    """The delays of kopf's API retries. They never end, so that the operator survives an outage."""

    def __iter__(self) -> Iterator[float]:
        return map(RETRY_BACKOFF.delay_s, itertools.count())


class _Connection(kopf.ConnectionInfo):
    """Verifies the API server's certificate as kubectl does.

    Python's default context also demands X.509 extensions, such as key identifiers, that the CAs of
    older Kubernetes clusters lack.
    """

    def as_ssl_context(self) -> ssl.SSLContext:
        context = super().as_ssl_context()
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


class _Process:
    runtime: Runtime | None = None
    cleanup: Final = ExitStack()


def _exit_at_once(reason: str) -> None:
    """Exit, so that Kubernetes restarts the operator. Every reconcile survives a crash."""
    log.critical("exiting: %s", reason)
    os._exit(EXIT_FAILED)


@kopf.on.startup()
async def start(settings: kopf.OperatorSettings, **_: Any) -> None:
    # These loggers would write a line for every watch event and every probe.
    for noisy in ("kopf.objects", "aiohttp.access"):
        logging.getLogger(noisy).setLevel(logging.WARNING)
    settings.posting.enabled = False  # disable kopf's own Events
    settings.scanning.disabled = True  # the operator may not watch CRDs or namespaces
    settings.watching.server_timeout = WATCH_TIMEOUT_S
    settings.watching.client_timeout = WATCH_TIMEOUT_S + 60
    settings.networking.error_backoffs = _RetryDelays()
    operator_settings = load_settings(os.environ)
    runtime = Runtime(operator_settings, await connect())
    await runtime.wait_for_crd()
    _Process.cleanup.enter_context(on_essential_failure(_exit_at_once))
    runtime.start()
    _Process.runtime = runtime


@kopf.on.cleanup()
async def stop(**_: Any) -> None:
    _Process.cleanup.close()
    if _Process.runtime is not None:
        await _Process.runtime.close()
        _Process.runtime = None


@kopf.on.login()
def login(**kwargs: Any) -> kopf.ConnectionInfo | None:
    """Log in with the pod's ServiceAccount token, or else with $KUBECONFIG.

    kopf's login through the `kubernetes` package is avoided, because importing the synchronous
    client would double the process's memory.
    """
    if info := kopf.login_with_service_account(**kwargs):
        info = dataclasses.replace(info, server=api_address(os.environ) or info.server)
    else:
        info = kopf.login_with_kubeconfig(**kwargs)
    return _Connection(**dataclasses.asdict(info)) if info else None


def api_address(environ: Mapping[str, str]) -> str:
    """Return the API server's URL from the pod's environment, or "" outside a pod.

    The URL has an IP address, whereas kopf's default has a DNS name. The operator must keep working
    even if the machine that runs the only DNS pod fails.
    """
    host = environ.get("KUBERNETES_SERVICE_HOST", "")
    port = environ.get("KUBERNETES_SERVICE_PORT_HTTPS") or environ.get("KUBERNETES_SERVICE_PORT")
    if not host or not port:
        return ""
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


@kopf.on.event(GROUP, VERSION, PLURAL)  # type: ignore[arg-type]
async def cluster_changed(
    event: dict[str, Any], meta: dict[str, Any], namespace: str | None, name: str | None, **_: Any
) -> None:
    if _Process.runtime is None or namespace is None or name is None:
        return
    deleted = event["type"] == "DELETED"
    fingerprint = (
        deleted, meta.get("uid"), meta.get("generation"),
        dict(meta.get("annotations") or {}), meta.get("deletionTimestamp"),
    )  # fmt: skip
    _Process.runtime.changed(namespace, name, fingerprint, deleted=deleted)


@kopf.on.event("apps", "v1", "statefulsets", labels={CLUSTER_LABEL: kopf.PRESENT})  # type: ignore[arg-type]
async def stateful_set_changed(labels: dict[str, str], namespace: str | None, **_: Any) -> None:
    """Wake the cluster's reconciler. StatefulSet events also reflect changes to the pods."""
    if _Process.runtime is not None and namespace is not None:
        _Process.runtime.wake(namespace, labels[CLUSTER_LABEL], known_only=True)

"""`kubectl dss ui`: keeps a port-forward to the web console open, on a stable local port."""

import argparse
import contextlib
import shlex
import signal
import sys
import threading
import time
import webbrowser
from collections.abc import Iterator
from typing import Final, NoReturn
from urllib.parse import urlsplit

from dss.base.errors import EXIT_UNREACHABLE
from dss.cli.common.http import ROLES, CliError
from dss.cli.common.output import escape_controls
from dss.cli.kube.kubectl import Cluster, ForwardedClient, Object, is_ready, speaks_tls
from dss.cli.kube.relay import plaintext_relay

PROBE_INTERVAL_S: Final = 2.0
_PROBE_TIMEOUT_S: Final = 5.0


def ui(cluster: Cluster, args: argparse.Namespace) -> int:
    """Forward a local port to a node's console until Ctrl-C or SIGTERM."""
    # SIGTERM must unwind the stack too, or the kubectl child would keep the port.
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        _forward(cluster, args)
    except KeyboardInterrupt:
        return 0
    finally:
        signal.signal(signal.SIGTERM, previous)


def _forward(cluster: Cluster, args: argparse.Namespace) -> NoReturn:
    """Forward the port to one pod after another. Only a failure of the first attempt is fatal."""
    port, last_url, problem = args.port, "", ""
    tried: list[str] = []
    while True:
        try:
            chosen = _choose_pod(cluster, tried)
            pod = chosen["metadata"]["name"]
            # The URL has the host 127.0.0.1, which every node's Host allowlist accepts.
            with _plaintext_forward(cluster, chosen, port) as url:
                if not last_url:
                    _announce(cluster, args, f"{url}/ui", pod)
                else:
                    moved = "" if url == last_url else f"; the console is now at {url}/ui"
                    print(f"reconnected through {pod}{moved}", file=sys.stderr)
                port, last_url, problem = urlsplit(url).port, url, ""
                _wait_until_lost(url)
            print(f"lost the connection to {pod}; reconnecting", file=sys.stderr)
        except CliError as error:
            if not last_url:
                raise
            if str(error) != problem:
                problem = str(error)
                print(f"retrying: {escape_controls(problem)}", file=sys.stderr)
            time.sleep(PROBE_INTERVAL_S)


@contextlib.contextmanager
def _plaintext_forward(cluster: Cluster, pod: Object, port: int) -> Iterator[str]:
    """Forward a local port to a pod, and yield an http:// URL even if the pod has TLS."""
    name = pod["metadata"]["name"]
    if speaks_tls(pod):
        with (
            cluster.kubectl.port_forward(name, tls=True) as tunnel,
            plaintext_relay(tunnel, port) as url,
        ):
            yield url
    else:
        with cluster.kubectl.port_forward(name, port) as url:
            yield url


def _choose_pod(cluster: Cluster, tried: list[str]) -> Object:
    """Return a running node's pod, and move it to the end of `tried`.

    Ready pods come first, but any running node serves the console, which matters most when no node
    is ready. Among equals, the pod that was tried longest ago comes first, because Kubernetes
    reports a pod as ready for a while after its machine has failed.
    """
    pods = {
        pod["metadata"]["name"]: pod
        for member, pod in cluster.pods().items()
        if member.rpartition("-")[0] in ROLES and pod["status"].get("phase") == "Running"
    }
    if not pods:
        raise CliError("no node is running. For details: kubectl dss members", EXIT_UNREACHABLE)
    order = [name for name in pods if name not in tried] + [name for name in tried if name in pods]
    chosen: str = max(order, key=lambda name: is_ready(pods[name]))
    tried[:] = [*(name for name in tried if name in pods and name != chosen), chosen]
    return pods[chosen]


def _announce(cluster: Cluster, args: argparse.Namespace, url: str, pod: str) -> None:
    print(f"Console: {url}   (through {pod})")
    if cluster.resource["spec"]["auth"]["enabled"]:
        words = ["kubectl", "dss", "-n", cluster.resource["metadata"]["namespace"]]
        words += ["-c", cluster.name]
        words += [
            f"--{key}={value}" for key in ("context", "kubeconfig") if (value := vars(args)[key])
        ]
        print(f"To print a read-only token for the console: {shlex.join(words)} tokens viewer")
        print("To make changes in the console, use the token `client` or `admin` instead.")
    print("Ctrl-C stops the port-forward.", flush=True)
    if not args.no_open:  # some browsers block the caller until they exit
        threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()


def _wait_until_lost(url: str) -> None:
    """Probe the node until it stops responding. kubectl notices a lost pod only on a request."""
    node = ForwardedClient(url)
    while True:
        time.sleep(PROBE_INTERVAL_S)
        with contextlib.suppress(CliError):  # an error response proves that the node is there
            if node.get_from(url, "/healthz", _PROBE_TIMEOUT_S) is None:
                return

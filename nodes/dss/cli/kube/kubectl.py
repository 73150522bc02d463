"""Runs kubectl with the user's credentials, and selects the DSSCluster that a command targets."""

import base64
import codecs
import contextlib
import io
import json
import os
import re
import ssl
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dss.base.errors import EXIT_UNREACHABLE, EXIT_USAGE
from dss.cli.common.http import CliError, HttpClient
from dss.deploy.kube.names import ClusterRef, peer_host, tls_mode_of
from dss.deploy.kube.tls import CA_FILE
from dss.deploy.model import HTTP_PORT, ROLES

Object = dict[str, Any]

CLUSTERS: Final = "dssclusters.dss.io"
BACKUPS: Final = "dssbackups.dss.io"
_FORWARD_TIMEOUT_S: Final = 60.0
_AS_ADMIN: Final = 'read -r DSS_TOKEN; export DSS_TOKEN; exec dss "$@"'
"""A shell script that runs `dss` with a token from standard input.

The token must not be an argument, because arguments appear in the API server's audit log.
"""


def _run_escaped(command: Sequence[str], stdin: str) -> int:
    """Copy a command's output to the escaping `sys.stdout`, and return its exit code.

    A pod's command writes to a pipe, so it does not escape a cache value for the terminal.
    """
    stderr = subprocess.STDOUT if sys.stderr.isatty() else None
    pipe = subprocess.PIPE
    decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=stderr) as process:  # noqa: S603
        assert isinstance(process.stdout, io.BufferedReader)
        # The command may fill its output pipe before it reads its input.
        threading.Thread(target=_feed, args=(process.stdin, stdin), daemon=True).start()
        while chunk := process.stdout.read1():
            print(decoder.decode(chunk).replace("\r\n", "\n"), end="", flush=True)
        print(decoder.decode(b"", final=True), end="")
    return process.returncode


def _feed(pipe: io.BufferedWriter, text: str) -> None:
    with contextlib.suppress(OSError, ValueError), pipe:  # The command may have ended.
        pipe.write(text.encode())


class Kubectl:
    """Runs kubectl with a fixed set of global options: kubeconfig, context and namespace."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = list(command)

    def in_namespace(self, namespace: str) -> Kubectl:
        return Kubectl([*self._command, f"--namespace={namespace}"])

    def output(self, *args: str, stdin: str = "") -> str:
        """Run kubectl and return its output. If it fails, raise CliError with its error message."""
        done = subprocess.run(  # noqa: S603
            [*self._command, *args], input=stdin.encode(), capture_output=True, check=False
        )
        if done.returncode:
            stderr = done.stderr.decode(errors="replace").strip()
            raise CliError(stderr or f"kubectl exited with code {done.returncode}")
        return done.stdout.decode(errors="replace")

    def show(self, *args: str, stdin: str = "") -> int:
        """Run kubectl with its output going to the user, and return its exit code."""
        command = [*self._command, *args]
        if sys.stdout.isatty():
            return _run_escaped(command, stdin)
        # Text mode would send CR LF on Windows, and the CR would become part of a token.
        return subprocess.run(command, input=stdin.encode(), check=False).returncode  # noqa: S603

    def get(self, *args: str) -> Object:
        return dict(json.loads(self.output("get", *args, "--output=json")))

    def items(self, *args: str) -> list[Object]:
        return list(self.get(*args)["items"])

    @contextlib.contextmanager
    def port_forward(self, pod: str, port: int = 0, *, tls: bool = False) -> Iterator[str]:
        """Forward a local port, by default a free one, to the pod's HTTP port. Yield its URL."""
        args = ["port-forward", "--address=127.0.0.1", f"pod/{pod}", f"{port or ''}:{HTTP_PORT}"]
        command = [*self._command, *args]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:  # noqa: S603
            # Windows cannot select() on a pipe. Killing kubectl ends the read instead.
            timeout = threading.Timer(_FORWARD_TIMEOUT_S, process.kill)
            try:
                assert process.stdout is not None
                timeout.start()
                found = re.search(r"127\.0\.0\.1:\d+", process.stdout.readline())
                timeout.cancel()
                if found is None:
                    hint = f". If port {port} is in use, choose another with --port" if port else ""
                    raise CliError(f"cannot port-forward to {pod}{hint}", EXIT_UNREACHABLE)
                # kubectl prints a line for each connection, and would block on a full pipe.
                unread = os.dup(process.stdout.fileno())
                threading.Thread(target=_discard, args=(unread,), daemon=True).start()
                yield f"{'https' if tls else 'http'}://{found[0]}"
            finally:
                timeout.cancel()
                process.kill()


def _discard(descriptor: int) -> None:
    """Read a pipe to its end, and close it."""
    while os.read(descriptor, 4096):
        pass
    os.close(descriptor)


class _PreferredHttpsHandler(urllib.request.HTTPSHandler):
    handler_order = urllib.request.HTTPSHandler.handler_order - 1


def tunnel_context() -> ssl.SSLContext:
    """Return the TLS context for a port-forward. It does not verify the node's certificate.

    The API server has already authenticated and encrypted the tunnel to the pod. A certificate need
    not name 127.0.0.1, and the user may lack the permission to read the CA.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


class ForwardedClient(HttpClient):
    """A client for the local end of a port-forward."""

    def __init__(self, url: str, token: str = "") -> None:
        super().__init__([url], token, ca_file="")
        self._opener.add_handler(_PreferredHttpsHandler(context=tunnel_context()))


def speaks_tls(pod: Object) -> bool:
    return tls_mode_of(pod) != "off"


@dataclass(frozen=True)
class Cluster:
    """A DSSCluster resource, with a kubectl that is bound to its namespace."""

    kubectl: Kubectl
    resource: Object

    @property
    def name(self) -> str:
        return str(self.resource["metadata"]["name"])

    @property
    def status(self) -> Object:
        return self.resource.get("status") or {}

    @property
    def selector(self) -> str:
        return f"dss.io/cluster={self.name}"

    def pods(self) -> dict[str, Object]:
        """Return the cluster's pods by member id, such as `lock-1`."""
        found = self.kubectl.items("pods", f"--selector={self.selector}")
        return {pod["metadata"]["name"].removeprefix(f"{self.name}-"): pod for pod in found}

    def backups(self) -> list[Object]:
        found = self.kubectl.items(BACKUPS)
        return [backup for backup in found if backup["spec"]["cluster"] == self.name]

    def secret(self, name: str) -> dict[str, str]:
        data = self.kubectl.get("secret", name).get("data") or {}
        return {
            key: base64.b64decode(value).decode(errors="replace").strip()
            for key, value in data.items()
        }

    def admin_token(self) -> str:
        """Return the cluster's admin token, or "" if authentication is disabled."""
        if not self.resource["spec"]["auth"]["enabled"]:
            return ""
        return self.secret(f"{self.name}-tokens")["admin"]

    @contextlib.contextmanager
    def node(self, member: str) -> Iterator[HttpClient]:
        """Yield an HTTP client for one member, through a port-forward and with the admin token."""
        token, tls = self.admin_token(), speaks_tls(self.pods()[member])
        with self.kubectl.port_forward(f"{self.name}-{member}", tls=tls) as url:
            yield ForwardedClient(url, token)

    def dss(self, *args: str) -> int:
        """Run `dss` in a lock node's pod, which can reach every node, and return the exit code."""
        pods = self.pods()
        running = [
            pod
            for member, pod in pods.items()
            if member.startswith("lock-") and pod["status"].get("phase") == "Running"
        ]
        if not running:
            raise CliError(
                "no lock node is running. For details: kubectl dss members", EXIT_UNREACHABLE
            )
        # `dss` uses one scheme for all nodes. While some lack TLS, none requires it.
        nodes = [pod for member, pod in pods.items() if member.rpartition("-")[0] in ROLES]
        pod = max(running, key=is_ready)["metadata"]["name"]
        shell, endpoint = ["sh"], f"http://127.0.0.1:{HTTP_PORT}"
        if all(map(speaks_tls, nodes)):
            ref = ClusterRef(
                name=self.name, namespace=self.resource["metadata"]["namespace"], uid=""
            )
            host = peer_host(ref, "lock", int(pod.rpartition("-")[2]))
            shell, endpoint = ["env", f"DSS_CA_FILE={CA_FILE}", "sh"], f"https://{host}:{HTTP_PORT}"
        return self.kubectl.show(
            "exec", "--stdin", pod, "--container=lock", "--", *shell, "-c", _AS_ADMIN, "dss",
            *args, f"--endpoints={endpoint}", stdin=f"{self.admin_token()}\n",
        )  # fmt: skip


def find_cluster(kubectl: Kubectl, namespace: str, name: str) -> Cluster:
    """Return the one DSSCluster that matches `namespace` and `name`. Either may be empty.

    Without a namespace, search the context's namespace first, and then all namespaces.

    Raises:
        CliError: no cluster matches, or more than one does.
    """

    def matching(*where: str) -> list[Object]:
        found = kubectl.items(CLUSTERS, *where)
        return [each for each in found if name in ("", each["metadata"]["name"])]

    found = matching(f"--namespace={namespace}") if namespace else matching()
    where = f"the namespace {namespace}" if namespace else "the current namespace"
    if not found and not namespace:
        with contextlib.suppress(CliError):  # the user may lack cluster-wide permissions
            found, where = matching("--all-namespaces"), "any namespace"
    if not found:
        raise CliError(f"there is no {f'DSSCluster {name}'.strip()} in {where}")
    if len(found) > 1:
        choices = ("-n {namespace} -c {name}".format_map(each["metadata"]) for each in found)
        raise CliError(f"found several clusters. Choose one: {', '.join(choices)}", EXIT_USAGE)
    return Cluster(kubectl.in_namespace(found[0]["metadata"]["namespace"]), found[0])


def ready_condition(obj: Object) -> Object:
    conditions = (obj.get("status") or {}).get("conditions") or []
    return next((each for each in conditions if each["type"] == "Ready"), {})


def is_ready(obj: Object) -> bool:
    terminating = obj["metadata"].get("deletionTimestamp")
    return ready_condition(obj).get("status") == "True" and not terminating

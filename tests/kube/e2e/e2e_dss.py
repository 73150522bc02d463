"""Helpers for a DSSCluster under test: its manifest, objects, HTTP API and test data."""

import base64
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from e2e_faults import ingress_url
from e2e_kubectl import Kubectl, KubectlFailed, Object, PortForward, condition, log, pod_ready

from dss.cli.kube.kubectl import speaks_tls, tunnel_context
from helpers.waiting import wait_until
from tools.cluster.http import HttpResponse, http

NAMESPACE: Final = "dss-e2e"
HOST: Final = "demo.dss.test"
"""The namespace and the ingress host of the demo cluster that most tests share."""
ROLES: Final = ("lock", "queue", "cache")
LABEL: Final = "dss.io/cluster"
HTTP_PORT: Final = 8_000
READY_S: Final = 600.0
"""The timeout from apply to Ready. It allows for a slow machine that has to pull images."""


def manifest(name: str, namespace: str, spec: Object, **annotations: str) -> Object:
    """Return a DSSCluster manifest. Grafana is off, because its image is not always available."""
    grafana = {"monitoring": {"grafana": {"enabled": False}}}
    return {
        "apiVersion": "dss.io/v1alpha1",
        "kind": "DSSCluster",
        "metadata": {"name": name, "namespace": namespace, "annotations": annotations},
        "spec": grafana | spec,
    }


def small_spec(**changes: Any) -> Object:
    """Return a DSSCluster spec with one node per role, and no monitoring or ingress."""
    return {
        "lock": {"replicas": 1},
        "queue": {"replicas": 1, "replicationFactor": 1, "partitions": 4},
        "cache": {"replicas": 1, "capacityMiB": 16},
        "monitoring": {"prometheus": {"enabled": False}, "grafana": {"enabled": False}},
        "ingress": {"enabled": False},
    } | changes


UNSCHEDULABLE: Final = {"pod": {"nodeSelector": {"dss.io/test-nowhere": "true"}}}
"""A spec fragment whose node selector matches no node, so the pods stay Pending and cost nothing.
"""


def change_all_pods(cluster: Cluster, value: str) -> None:
    """Trigger a rolling restart by adding a toleration for a taint that no node has."""
    cluster.patch({"pod": {"tolerations": [{"key": "dss.io/test-change", "value": value}]}})


class Api:
    """A client for a cluster's HTTP API. It uses the ingress if available, else port-forwards."""

    def __init__(self, cluster: Cluster, *, forwards: bool = False) -> None:
        self._cluster = cluster
        self._ingress = "" if forwards or not cluster.host else ingress_url()
        self._forwards: dict[str, PortForward] = {}

    def __call__(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        role: str = "lock",
        pod: str = "",
        token: str | None = None,
        timeout_s: float = 30.0,
    ) -> HttpResponse:
        """Send a request to `pod`, or to any node of `role`. Raise OSError if no node responds."""
        token = self._cluster.token("client") if token is None else token
        if self._ingress and not pod:
            host = self._cluster.host
            return http(
                method, self._ingress + path, body, host=host, token=token, timeout_s=timeout_s
            )
        url = self.base_url(role, pod) + path
        try:
            return http(
                method, url, body, token=token, timeout_s=timeout_s, context=tunnel_context()
            )
        except OSError:
            self._forwards.pop(pod or role).close()
            raise

    def base_url(self, role: str, pod: str = "") -> str:
        """Return the local URL of a port-forward to `pod`, or to a ready pod of `role`."""
        key = pod or role
        if key not in self._forwards:
            pods = self._cluster.pods("" if pod else role)
            if not pod:
                ready = [name for name, found in pods.items() if pod_ready(found)]
                if not ready:
                    raise OSError(f"no {role} pod is ready")
                pod = ready[0]
            namespace = self._cluster.namespace
            forward = PortForward(self._cluster.kubectl, namespace, f"pod/{pod}", HTTP_PORT)
            forward.scheme = "https" if speaks_tls(pods.get(pod, {})) else "http"
            self._forwards[key] = forward
        try:
            return self._forwards[key].open()
        except KubectlFailed as error:
            self._forwards.pop(key).close()
            raise OSError(str(error)) from error

    def raft(self, pod: str) -> Object:
        """Return the Raft status of the node in `pod`."""
        response = self("GET", "/v1/raft/status", pod=pod, token=self._cluster.token("admin"))
        assert response.status == 200, response.body
        found: Object = response.json
        return found

    def close(self) -> None:
        for forward in self._forwards.values():
            forward.close()
        self._forwards.clear()


class Cluster:
    """A DSSCluster that is managed and inspected with kubectl."""

    def __init__(self, kubectl: Kubectl, name: str, namespace: str, host: str = "") -> None:
        self.kubectl, self.name, self.namespace, self.host = kubectl, name, namespace, host
        self._tokens: dict[str, str] = {}
        self.api = Api(self)
        self.forwards = Api(self, forwards=True)

    def apply(self, spec: Object, **annotations: str) -> None:
        self.kubectl.apply(manifest(self.name, self.namespace, spec, **annotations))

    def patch(self, spec: Object) -> None:
        self.kubectl.patch(self.namespace, "dss", self.name, {"spec": spec})

    def annotate(self, **annotations: str | None) -> None:
        change = {"metadata": {"annotations": annotations}}
        self.kubectl.patch(self.namespace, "dss", self.name, change)

    def resource(self) -> Object:
        return self.kubectl.get("-n", self.namespace, "dss", self.name)

    def status(self) -> Object:
        found: Object = self.resource().get("status", {})
        return found

    def condition(self, kind: str, field: str = "status") -> str:
        return condition(self.resource(), kind, field)

    def wait(self, kind: str = "Ready", timeout_s: float = READY_S) -> float:
        """Wait for a status condition with `kubectl wait`, and return the elapsed seconds."""
        began = time.monotonic()
        self.kubectl(
            "-n", self.namespace, "wait", f"--for=condition={kind}", f"dss/{self.name}",
            f"--timeout={timeout_s:.0f}s", timeout_s=timeout_s + 10,
        )  # fmt: skip
        return time.monotonic() - began

    def wait_settled(self, timeout_s: float = READY_S) -> None:
        """Wait until all pods are ready and the status reports the current spec as rolled out."""
        expected = ("Ready", "True"), ("Progressing", "False"), ("Degraded", "False")

        def settled() -> bool:
            resource = self.resource()
            seen = (resource.get("status") or {}).get("observedGeneration")
            return (
                seen == resource["metadata"]["generation"]
                and all(condition(resource, kind) == value for kind, value in expected)
                and all(pod_ready(pod) for pod in self.pods().values())
            )

        wait_until(f"{self.name} is Ready and quiet", settled, timeout_s)

    def pods(self, role: str = "") -> dict[str, Object]:
        selector = f"{LABEL}={self.name}" + (f",app.kubernetes.io/component={role}" if role else "")
        found = self.kubectl.items("-n", self.namespace, "pods", "-l", selector)
        return {pod["metadata"]["name"]: pod for pod in found}

    def owned(self, kinds: str) -> dict[tuple[str, str], Object]:
        """Return the objects of `kinds` that have this cluster's label, by (kind, name)."""
        found = self.kubectl.items("-n", self.namespace, kinds, "-l", f"{LABEL}={self.name}")
        return {(obj["kind"], obj["metadata"]["name"]): obj for obj in found}

    def secret(self, name: str) -> dict[str, str]:
        found = self.kubectl.get("-n", self.namespace, "secret", f"{self.name}-{name}")
        return {key: base64.b64decode(value).decode() for key, value in found["data"].items()}

    def token(self, user: str) -> str:
        """Return a bearer token. Tokens are cached, so they work during an API server outage."""
        if not self._tokens:
            self._tokens = self.secret("tokens")
        return self._tokens[user]

    def events(self) -> list[Object]:
        """Return the Events of the DSSCluster object."""
        return self.kubectl.items(
            "-n", self.namespace, "events", "--field-selector",
            f"involvedObject.kind=DSSCluster,involvedObject.name={self.name}",
        )  # fmt: skip

    def leader(self) -> str:
        """Return the pod that the DSSCluster's status names as the lock service's Raft leader."""
        member = wait_until("the status names a leader", lambda: self.status().get("leader"))
        return f"{self.name}-{member}"

    def delete(self, timeout_s: float = 300.0) -> None:
        self.close()
        self._tokens.clear()
        self.kubectl(
            "-n", self.namespace, "delete", "dss", self.name, "--ignore-not-found",
            f"--timeout={timeout_s:.0f}s", timeout_s=timeout_s + 10,
        )  # fmt: skip

    def close(self) -> None:
        self.api.close()
        self.forwards.close()


@dataclass
class Ledger:
    """Records granted locks and acknowledged messages, to check later that none was lost."""

    cluster: Cluster
    name: str
    locks: dict[str, int] = field(default_factory=dict)
    """The fencing token of each held lock, by name."""
    sent: set[str] = field(default_factory=set)
    """The IDs of the messages whose send was acknowledged."""
    session: str = ""

    def __post_init__(self) -> None:
        self.queue = f"{self.name}-{secrets.token_hex(3)}"
        """A queue name that is unique per run, since the suite may be rerun on the same cluster."""

    def write(self, locks: int, messages: int) -> None:
        api = self.cluster.api
        made = retry_until_ok(
            "a session", lambda: api("POST", "/v1/sessions", {"ttl_ms": 3_600_000})
        )
        self.session = made.json["session"]
        for number in range(locks):
            name = f"{self.queue}-{number}"
            body = {"session": self.session, "mode": "exclusive"}
            path = f"/v1/locks/{name}/acquire"
            held = retry_until_ok(f"lock {name}", lambda p=path, b=body: api("POST", p, b))  # type: ignore[misc]
            self.locks[name] = held.json["token"]
        path = f"/v1/queues/{self.queue}"
        retry_until_ok("the queue", lambda: api("PUT", path, {}, role="queue"))
        for number in range(messages):
            wait_until(f"message {number} is acknowledged", lambda n=number: self.send(n))  # type: ignore[misc]

    def send(self, number: int) -> bool:
        """Send a message with its own partition key. Return True if the send was acknowledged."""
        body = {"body": {"n": number}, "key": f"k{number}"}
        path = f"/v1/queues/{self.queue}/messages"
        try:
            response = self.cluster.api("POST", path, body, role="queue", timeout_s=10)
        except OSError:
            return False
        if response.status == 201:
            self.sent.add(response.json["id"])
        return response.status == 201

    def keep_alive(self) -> bool:
        """Renew the lock session, which needs a working Raft leader. Return True on success."""
        try:
            path = f"/v1/sessions/{self.session}/keepalive"
            return self.cluster.api("POST", path, {}, timeout_s=10).status == 200
        except OSError:
            return False

    def cache(self) -> bool:
        """Write one cache key. Return True on success."""
        try:
            path = f"/v1/cache/{self.queue}"
            return (
                self.cluster.api("PUT", path, b"1", role="cache", timeout_s=10).status // 100 == 2
            )
        except OSError:
            return False

    def check(self) -> None:
        """Assert that every recorded lock is still held and every sent message can be received."""
        api = self.cluster.api
        for name, token in self.locks.items():
            path = f"/v1/locks/{name}"
            found = retry_until_ok(f"lock {name}", lambda p=path: api("GET", p)).json  # type: ignore[misc]
            held = [holder["token"] for holder in found["holders"]]
            assert held == [token], f"lock {name}: {found}"
        missing = set(self.sent)
        end = time.monotonic() + 180
        while missing and time.monotonic() < end:
            missing -= self._receive()
        assert not missing, f"{len(missing)} of {len(self.sent)} acknowledged messages are lost"
        log(f"{len(self.locks)} locks and {len(self.sent)} messages are all there")

    def _receive(self) -> set[str]:
        """Receive and acknowledge a batch of messages, and return their IDs."""
        path, request = f"/v1/queues/{self.queue}", {"max": 100, "wait_ms": 1_000}
        api = self.cluster.api
        try:
            got = api("POST", f"{path}/receive", request, role="queue")
            if got.status != 200:
                return set()
            messages = got.json["messages"]
            if messages:
                receipts = {"receipts": [message["receipt"] for message in messages]}
                api("POST", f"{path}/ack", receipts, role="queue")
            return {message["id"] for message in messages}
        except OSError:
            return set()


def retry_until_ok(
    description: str, send: Callable[[], HttpResponse], timeout_s: float = 180.0
) -> HttpResponse:
    """Retry `send` until it returns a 2xx response, and return that response."""
    last = ""

    def good() -> HttpResponse | None:
        nonlocal last
        try:
            response = send()
        except OSError as error:
            last = str(error)
            return None
        last = f"{response.status} {response.body[:200]!r}"
        return response if response.status // 100 == 2 else None

    try:
        found = wait_until(description, good, timeout_s)
    except AssertionError as error:
        raise AssertionError(f"{error}; last: {last}") from None
    assert found is not None
    return found


class Traffic:
    """Writes continuously to the lock, queue and cache services, and measures their outages."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._stop = threading.Event()
        self._number = 1_000_000
        acts = {"lock": ledger.keep_alive, "queue": self._send, "cache": ledger.cache}
        self._threads = [
            threading.Thread(target=self._run, args=act, daemon=True) for act in acts.items()
        ]
        self.longest_gap_s: dict[str, float] = dict.fromkeys(acts, 0.0)

    def __enter__(self) -> Traffic:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(60)

    def _send(self) -> bool:
        self._number += 1
        return self._ledger.send(self._number)

    def _run(self, role: str, act: Callable[[], bool]) -> None:
        last = time.monotonic()
        while not self._stop.wait(0.1):
            ok, now = act(), time.monotonic()
            self.longest_gap_s[role] = max(self.longest_gap_s[role], now - last)
            if ok:
                last = now

    @property
    def summary(self) -> str:
        gaps = ", ".join(f"{role} {gap:.1f} s" for role, gap in self.longest_gap_s.items())
        return f"longest time without an acknowledged write: {gaps}; {len(self._ledger.sent)} sent"

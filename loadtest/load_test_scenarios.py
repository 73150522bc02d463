"""Locust scenarios for locks, queues and the cache.

    make install
    .venv/bin/locust -f loadtest/load_test_scenarios.py        # UI on http://localhost:8089

With `--host http://localhost` (the default), users are spread over the nodes in DSS_ENDPOINTS. If
that is unset, they use the ports of a local cluster: 8001… for lock, 8011… for queue and 8021… for
cache nodes. Any other host is treated as a single ingress in front of all roles.

| environment variable | meaning |
|---|---|
| `DSS_ENDPOINTS` | comma-separated URLs of nodes or an ingress, as for the `dss` command |
| `DSS_BASE_PORT` | the local cluster's base port (8000); takes precedence over DSS_ENDPOINTS |
| `DSS_LOCK_NODES`, `DSS_QUEUE_NODES`, `DSS_CACHE_NODES` | local node counts (3, 3, 2) |
| `DSS_HOST_HEADER` | the Host header, for an ingress that is reached by IP address |
| `DSS_TOKEN` | the bearer token |
| `DSS_CA_FILE` | the CA bundle for https:// URLs; makes the local cluster's URLs use TLS |

Any unexpected status (including 503) or violated guarantee counts as a failure. A timeout on a
contended lock (409 `lock_timeout`) is expected, and is reported under its own name.
"""

import functools
import itertools
import os
import random
import uuid
from typing import Any
from urllib.parse import urlsplit

from locust import HttpUser, between, task

from dss.base.bearer import authorization

LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
ROLE_OFFSET = {"lock": 0, "queue": 10, "cache": 20}
ROLE_PATH = {"lock": "/v1/locks?limit=1", "queue": "/v1/queues", "cache": "/v1/cache:stats"}
"""For each node role (lock, queue or cache), a URL path that tests whether a node has that role.
Nodes with a different role respond with 421.
"""
CONTENDED_LOCKS = 5
SHARED_KEYS = 20
QUEUES = 3
SESSION_TTL_MS = 30_000


def base_urls(host: str, role: str, environ: dict[str, str] | None = None) -> list[str]:
    """Return the base URLs of the lock, queue or cache nodes (`role`).

    If `host` is not local or has a port, treat it as an ingress and return only its URL.
    """
    env = dict(os.environ) if environ is None else environ
    parts = urlsplit(host)
    if parts.hostname not in LOCAL_HOSTS or parts.port is not None:
        return [host.rstrip("/")]
    endpoints = env.get("DSS_ENDPOINTS", "")
    if endpoints and "DSS_BASE_PORT" not in env:
        return endpoints_for_role(endpoints, role)
    first = int(env.get("DSS_BASE_PORT", "8000")) + ROLE_OFFSET[role] + 1
    default = "2" if role == "cache" else "3"
    count = int(env.get(f"DSS_{role.upper()}_NODES", default))
    # Use the IP address: nodes listen on IPv4, and localhost may resolve to ::1 first.
    scheme = "https" if env.get("DSS_CA_FILE") else parts.scheme
    return [f"{scheme}://127.0.0.1:{port}" for port in range(first, first + count)]


@functools.cache
def endpoints_for_role(endpoints: str, role: str) -> list[str]:
    """Return the endpoints that serve `role`: lock, queue or cache.

    If none does, ask the cluster for the URLs of such nodes.
    """
    urls = [url.strip().rstrip("/") for url in endpoints.split(",") if url.strip()]
    found = [url for url in urls if probe(url + ROLE_PATH[role])[0] not in (0, 421)]
    listed = [
        node["url"]
        for url in urls[: 0 if found else None]
        for node in probe(f"{url}/v1/cluster")[1].get("nodes", ())
        if node["role"] == role
    ]
    return found or listed or urls


def probe(url: str) -> tuple[int, dict[str, Any]]:
    """GET `url` outside Locust's statistics. Return (status, body), or (0, {}) on failure."""
    import requests  # must be imported after Locust, which patches ssl

    try:
        response = requests.get(url, headers=common_headers(), timeout=10, verify=trusted_cas())
        return response.status_code, response.json()
    except requests.RequestException:
        return 0, {}


def trusted_cas() -> str | bool:
    """Return the `verify` argument of requests: DSS_CA_FILE, or else the public CAs."""
    return os.path.expanduser(os.environ.get("DSS_CA_FILE", "").strip()) or True


def common_headers() -> dict[str, bytes]:
    """Return the headers to send with every request, encoded as UTF-8."""
    headers = authorization()
    if host := os.environ.get("DSS_HOST_HEADER"):
        headers["Host"] = host
    return {name: text.encode() for name, text in headers.items()}


def describe_failure(response: Any) -> str:
    """Describe a failed request in one line: the error response, or the connection error."""
    if not response.status_code:
        url = urlsplit(getattr(response.request, "url", None) or "")
        return f"no response from {url.scheme}://{url.netloc}: {type(response.error).__name__}"
    return f"{response.status_code}: {response.text[:200]}"


class DssUser(HttpUser):
    """Base class of the simulated users. Each one picks a random node when it starts."""

    abstract = True
    host = "http://localhost"
    wait_time = between(0.05, 0.2)
    role = ""

    def on_start(self) -> None:
        self.urls = base_urls(self.host or "http://localhost", self.role)
        self.base = random.choice(self.urls)
        self.id = uuid.uuid4().hex[:12]
        self.client.headers.update(common_headers())
        self.client.verify = trusted_cas()
        self.set_up()

    def set_up(self) -> None:
        """Prepare the user before its first task. Subclasses override this."""

    def call(
        self, method: str, path: str, name: str, *, accept: tuple[int, ...] = (200,), **options: Any
    ) -> Any:
        """Send a request, which Locust's statistics list under `name`.

        A status that is not in `accept` counts as a failure.
        """
        url = options.pop("base", self.base) + path
        with self.client.request(
            method, url, name=name, catch_response=True, **options
        ) as response:
            if response.status_code in accept:
                response.success()
            else:
                response.failure(describe_failure(response))
            return response


class LockUser(DssUser):
    """A Locust user that acquires both its own lock and contended locks, in one lock session."""

    role = "lock"
    weight = 3

    def set_up(self) -> None:
        self.newest: dict[str, int] = {}
        self._open_session()

    def _open_session(self) -> bool:
        """Open a session and return True on success. After a failure, the next task tries again."""
        response = self.call(
            "POST", "/v1/sessions", "session: open", accept=(201,), json={"ttl_ms": SESSION_TTL_MS}
        )
        self.session = response.json()["session"] if response.status_code == 201 else ""
        return bool(self.session)

    def on_stop(self) -> None:
        if self.session:
            self.call("DELETE", f"/v1/sessions/{self.session}", "session: end", accept=(200, 204))

    @task(10)
    def own_lock(self) -> None:
        self._acquire_and_release(f"load-{self.id}", "lock: acquire", 0)

    @task(3)
    def contended_lock(self) -> None:
        self._acquire_and_release(
            f"load-shared-{random.randrange(CONTENDED_LOCKS)}", "lock: contended", 500
        )

    @task(2)
    def keepalive(self) -> None:
        if self.session or self._open_session():
            self.call(
                "POST", f"/v1/sessions/{self.session}/keepalive", "session: keepalive", json={}
            )

    @task(1)
    def list_locks(self) -> None:
        self.call("GET", "/v1/locks?prefix=load-shared-&limit=10", "lock: list")

    def _acquire_and_release(self, lock: str, name: str, wait_ms: int) -> None:
        if not self.session and not self._open_session():
            return
        body = {"session": self.session, "mode": "exclusive", "wait_ms": wait_ms}
        with self.client.post(
            f"{self.base}/v1/locks/{lock}/acquire", json=body, name=name, catch_response=True
        ) as response:
            if response.status_code == 409 and response.json().get("code") == "lock_timeout":
                response.request_meta["name"] = f"{name} (busy, not granted in time: good)"
                response.success()
                return
            if response.status_code != 200:
                response.failure(describe_failure(response))
                if response.status_code == 409 and response.json().get("code") == "already_held":
                    # An earlier acquire or release has failed, and left this session the lock.
                    self.on_stop()
                    self.session = ""
                return
            token = response.json()["token"]
            if token <= self.newest.get(lock, 0):
                response.failure(f"token {token} is not above {self.newest[lock]}")
            self.newest[lock] = token
        body = {"session": self.session, "token": token}
        self.call("POST", f"/v1/locks/{lock}/release", "lock: release", json=body)


class QueueUser(DssUser):
    """Sends, receives and acknowledges messages on a few queues that all users share."""

    role = "queue"
    weight = 3
    numbers = itertools.count(1)

    def set_up(self) -> None:
        self.queue = f"load-{random.randrange(QUEUES)}"
        self.call("PUT", f"/v1/queues/{self.queue}", "queue: create", accept=(200, 201), json={})

    @task(5)
    def send(self) -> None:
        message = {"body": {"number": next(self.numbers), "by": self.id}}
        self._send(message, "queue: send")

    @task(2)
    def send_with_key(self) -> None:
        message = {"body": {"number": next(self.numbers)}, "key": self.id}
        self._send(message, "queue: send (key)")

    @task(5)
    def receive_and_ack(self) -> None:
        response = self.call(
            "POST",
            f"/v1/queues/{self.queue}/receive",
            "queue: receive",
            json={"max": 10, "wait_ms": 200},
        )
        if response.status_code != 200:
            return
        receipts = [message["receipt"] for message in response.json()["messages"]]
        if receipts:
            done = {"receipts": receipts}
            self.call("POST", f"/v1/queues/{self.queue}/ack", "queue: ack", json=done)

    def _send(self, message: dict[str, Any], name: str) -> None:
        path = f"/v1/queues/{self.queue}/messages"
        self.call("POST", path, name, accept=(201,), json=message)


class CacheUser(DssUser):
    """Reads and writes cache keys, and checks read-your-writes consistency across nodes."""

    role = "cache"
    weight = 2
    versions = itertools.count(1)

    @task(10)
    def read_shared(self) -> None:
        key = f"load-shared-{random.randrange(SHARED_KEYS)}"
        self.call("GET", f"/v1/cache/{key}", "cache: get", accept=(200, 404))

    @task(2)
    def write_shared(self) -> None:
        key = f"load-shared-{random.randrange(SHARED_KEYS)}"
        self._put(key, f"{self.id}-{next(self.versions)}")

    @task(3)
    def read_own_write(self) -> None:
        key, value = f"load-{self.id}", str(next(self.versions))
        if self._put(key, value).status_code >= 300:
            return
        url = random.choice(self.urls) + f"/v1/cache/{key}"
        with self.client.get(url, name="cache: read own write", catch_response=True) as response:
            if response.status_code != 200:
                response.failure(describe_failure(response))
            elif response.text != value:
                response.failure(f"stale: wrote {value}, read {response.text[:50]}")

    def _put(self, key: str, value: str) -> Any:
        headers = {"Content-Type": "text/plain"}
        return self.call(
            "PUT",
            f"/v1/cache/{key}",
            "cache: put",
            accept=(200, 201, 204),
            data=value.encode(),
            headers=headers,
        )

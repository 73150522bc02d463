"""A test fixture for TLS, with fake pods that load their mounted files after a delay.

After every reconcile, the fixture checks that no two nodes are in the modes `off` and `require`,
that every pod's certificate is trusted by all nodes and by the clients, and that Redis serves the
URL of every cache node.
"""

import base64
from datetime import UTC, datetime

from dss.deploy.kube.names import tls_mode_of
from dss.deploy.kube.redis import mounts_identity
from dss.server.pki import authority, pem
from dss.server.pki.validator import Purpose, name_problem
from dss_operator.clients.node_client import NodeError
from dss_operator.plan.plan import decoded_secret
from helpers.in_process.operator.changes import NEW, ChangesLab, Members


class TlsMembers(Members):
    def __init__(self, api, clock):
        super().__init__(api, 1)
        self.clock = clock
        self.files = {}
        """The values of the identity Secret that each pod has loaded, by pod UID."""
        self.frozen = set()
        """The pods whose kubelet does not refresh the mounted files, by member."""
        self.plaintext_clients = []
        self.started = {}

    def pods(self):
        names = [name for name in self.api.names("pods") if name[-1].isdigit()]
        return {name.removeprefix("demo-"): self.api.get("pods", name) for name in names}

    def work(self):
        super().work()
        for member, pod in self.pods().items():
            uid = pod["metadata"]["uid"]
            is_new = uid not in self.started
            self.started.setdefault(uid, self.clock())
            name = f"demo-{member[:-2]}-identity"
            mounts = mounts_identity(pod) and self.api.has("secrets", name)
            if mounts and (is_new or member not in self.frozen):
                self.files[uid] = decoded_secret(self.api.get("secrets", name))

    def has_started(self, member):
        pod = self.pods().get(member)
        return pod is not None and pod["metadata"]["uid"] in self.started

    def loaded(self, member):
        """Return the identity and the bundle that a pod uses, or None if it has none."""
        if files := self.files.get(self.pods()[member]["metadata"]["uid"]):
            identity = pem.parse_identity(files["tls.crt"], files["tls.key"])
            return identity, pem.parse_bundle(files["ca.crt"])
        return None

    def connect(self, host):
        """Fail as a real connection would, unless the operator dials the pod correctly."""
        member = host.removeprefix("pod:demo-")
        if member in self.silent or member not in self.pods():
            raise NodeError("does not answer")
        if host not in self.trust.names:
            assert tls_mode_of(self.pods()[member]) == "off", "the operator used plaintext"
            return member
        if not (loaded := self.loaded(member)):
            raise NodeError("does not answer")
        assert loaded[0].issuers(pem.parse_bundle(self.trust.bundle)), "the operator is locked out"
        role = member[:-2].replace("redis", "")
        assert not name_problem(loaded[0], Purpose((self.trust.names[host],), role))
        return member

    async def fingerprint(self, host, port):
        return self.loaded(self.connect(host))[0].fingerprint

    async def get(self, host, path, token):
        member = self.connect(host)
        if path != "/v1/node":
            return await super().get(host, path, token)
        started = self.started[self.pods()[member]["metadata"]["uid"]]
        body = {"uptime_ms": (self.clock() - started) * 1_000}
        if loaded := self.loaded(member):
            body["tls"] = {
                "sha256": loaded[0].fingerprint, "ca_sha256": list(loaded[1]), "problem": None,
                "plaintext_peers": [], "plaintext_clients": self.plaintext_clients,
            }  # fmt: skip
        return body


class TlsLab(ChangesLab):
    def __init__(self, **spec):
        super().__init__(**{"image": NEW, "lock": {"replicas": 1}} | spec)
        self.nodes = TlsMembers(self.api, self.clock)
        self.process()

    @property
    def now(self):
        return datetime.fromtimestamp(self.clock.wall(), UTC)

    def modes(self):
        pods = self.nodes.pods().items()
        return {tls_mode_of(pod) for m, pod in pods if m.startswith(("lock", "queue", "cache"))}

    def bundle(self):
        """Return the CAs in the clients' ConfigMap."""
        return pem.parse_bundle(self.api.get("configmaps", "demo-ca")["data"]["ca.crt"])

    def secret(self, name):
        return decoded_secret(self.api.get("secrets", name))

    def certificates(self):
        return {member: self.nodes.loaded(member)[0].fingerprint for member in self.nodes.pods()}

    def annotate(self, name, value):
        notes = {"annotations": {name: value}}
        self.api.edit("dssclusters", "demo", lambda obj: obj["metadata"].update(notes))

    def put_secret(self, name, values):
        if self.api.has("secrets", name):
            self.api.remove("secrets", name)
        data = {key: base64.b64encode(value).decode() for key, value in values.items()}
        self.api.add("secrets", {"metadata": {"name": name, "namespace": "ns"}, "data": data})

    def issue_secrets(self, ca):
        """Create a Secret for each component, as cert-manager would. Return `spec.tls`."""
        parts = ("lock", "queue", "cache", "redis")
        for part in parts:
            self.put_secret(f"own-{part}", user_secret(ca, part, self.now))
        names = {part: f"own-{part}" for part in parts}
        return {"enabled": True, "secretNames": names, "caOverlap": "1m"}

    async def run_rounds(self, count, every_s=10):
        for _ in range(count):
            await super().run_rounds(1, every_s)
            self._check_pods()

    async def run_until(self, done):
        for _ in range(60):
            await self.run_rounds(1)
            if done():
                return
        raise AssertionError(self.status.get("tls"))

    def _check_pods(self):
        assert not self.modes() >= {"off", "require"}
        pods = self.nodes.pods()
        loaded = [files for member in pods if (files := self.nodes.loaded(member))]
        nodes = [files for m in pods if "redis" not in m and (files := self.nodes.loaded(m))]
        for identity, _ in loaded:
            assert all(identity.issuers(bundle) for _, bundle in nodes)
            assert not nodes or identity.issuers(self.bundle())
        for member, pod in pods.items():
            if member.startswith("cache-"):
                (volume,) = (v["secret"] for v in pod["spec"]["volumes"] if v["name"] == "memory")
                url = self.secret("demo-redis")[volume["items"][0]["key"]]
                ports = self.api.get("services", "demo-redis")["spec"]["ports"]
                assert any(f":{each['port']}/" in url for each in ports)
                uses_tls = url.startswith("rediss:") and self.nodes.loaded(member)
                if uses_tls and self.nodes.has_started("redis-1"):
                    assert self.nodes.loaded("redis-1")


def user_secret(ca, part, now, *, role=None, hosts=None, **options):
    hosts = hosts or (f"demo-{part}.ns.svc", f"*.demo-{part}-nodes.ns.svc")
    pair = authority.issue(ca, authority.Subject(part, role or part, hosts), now, **options)
    return {"tls.crt": pair.certificate, "tls.key": pair.key, "ca.crt": ca.certificate}


async def serving(prepare=lambda lab: None, **spec):
    lab = TlsLab(**spec)
    prepare(lab)
    await lab.converge()
    assert lab.condition("Ready") == ("True", "Serving")
    return lab

"""A test fixture for the Redis pair, whose fake cache nodes assign roles as the real ones do.

A client writes in every round. The fixture checks that whichever server takes the write holds all
earlier writes, and that no cache node has the single URL while there is a standby.
"""

import msgspec

from dss.deploy.kube.nodes import uses_pair_url
from dss.deploy.kube.rbac import GRANTS
from dss.deploy.kube.redis import has_pair_settings
from dss.server.common.store_status import PairServer, PairStatus
from helpers.in_process.operator.changes import OLD, RELEASES
from helpers.in_process.operator.tls import TlsLab, TlsMembers

FIRST, SECOND = SERVERS = ("redis-1", "redis-2")
CLAIMS = "persistentvolumeclaims"


def host_of(server):
    return f"demo-{server}.ns.svc" if server else ""


class PairMembers(TlsMembers):
    def __init__(self, api, clock):
        super().__init__(api, clock)
        self.primary = ""
        self.roles = {}
        """The role of each Redis process, by pod UID."""
        self.complete = None
        """The UIDs of the PVCs that hold every write, or None before the first write."""
        self.problems = []
        self.outages = 0
        """The number of rounds in which the write failed."""

    def running(self):
        pods = self.pods()
        return {s: pods[s] for s in SERVERS if s in pods and s not in self.silent}

    def role(self, server):
        if (pod := self.running().get(server)) is None:
            return "unreachable"
        default = "idle" if has_pair_settings(pod) else "unconfigured"
        return self.roles.get(pod["metadata"]["uid"], default)

    def promote(self, server):
        self.primary, self.roles = server, {self.pods()[server]["metadata"]["uid"]: "primary"}

    def volume(self, server):
        return self.api.get(CLAIMS, f"data-demo-{server}")["metadata"]["uid"]

    def work(self):
        super().work()
        caches = [uses_pair_url(pod) for m, pod in self.pods().items() if m.startswith("cache")]
        if not caches:
            return
        self.data_level = RELEASES[self.image("lock-1")][1]
        if any(caches):
            self._assign_roles()
        roles = {self.role(server): server for server in SERVERS}
        assert all(caches) or "standby" not in roles
        if serving := roles.get("unconfigured") or roles.get("primary"):
            assert self.complete is None or self.volume(serving) in self.complete, "writes are lost"
            self.complete = {self.volume(s) for s in (serving, roles.get("standby")) if s}
        elif self.complete:
            self.outages += 1

    def _assign_roles(self):
        roles = {self.role(server): server for server in SERVERS}
        if "primary" in roles:
            uids = {role: self.running()[s]["metadata"]["uid"] for role, s in roles.items()
                    if s in self.running()}  # fmt: skip
            after = {"idle": "syncing", "syncing": "standby"}
            self.roles = {uid: after.get(role, role) for role, uid in uids.items()}
        elif "standby" in roles:
            self.promote(roles["standby"])
        elif roles.keys() == {"idle"} or self.role(self.primary) == "idle":
            self.promote(self.primary or FIRST)

    def report(self):
        roles = [self.role(server) for server in SERVERS]
        state = "single" if "unconfigured" in roles else "no_primary"
        if "primary" in roles:
            state = "replicated" if "standby" in roles else "alone"
        servers = [PairServer(host_of(server), self.role(server), 1, "") for server in SERVERS]
        advice = (
            f"run: dss store promote {host_of(SECOND)} --force" if state == "no_primary" else ""
        )
        return PairStatus(state, host_of(self.primary), "standby" in roles, 1, servers, advice)

    async def get(self, host, path, token):
        body, member = await super().get(host, path, token), host.removeprefix("pod:demo-")
        if path == "/v1/node" and uses_pair_url(self.pods()[member]):
            body["store"] = {"pair": msgspec.to_builtins(self.report())}
        return body | {"problems": self.problems if member.startswith("cache") else []}

    async def change(self, method, host, path, token, body=None):
        (server,) = (server for server in SERVERS if host_of(server) == body["server"])
        assert (path, body["force"], self.role(server)) == ("/v1/store/promote", False, "standby")
        self.promote(server)
        self.changes.append(server)
        self.on_change(server)
        return {}


class PairLab(TlsLab):
    redis_replicas = None

    def __init__(self, **spec):
        super().__init__(**{"image": OLD, "redis": {}} | spec)
        self.nodes = PairMembers(self.api, self.clock)
        self.api.rights = {(verb, grant.resource) for grant in GRANTS for verb in grant.verbs}
        self.process()

    def _ready(self, pod):
        member = pod.removeprefix("demo-")
        if member in SERVERS:
            return self.nodes.role(member) in ("primary", "standby", "unconfigured")
        return super()._ready(pod)

    async def fail_over(self):
        """Make the second server the primary, and wait for its standby."""
        self.nodes.promote(SECOND)
        await self.run_rounds(4)


async def serving(**spec):
    lab = PairLab(**spec)
    await lab.converge()
    assert lab.condition("Ready") == ("True", "Serving")
    return lab

"""A test fixture for upgrades and scaling, with fake nodes that track their membership.

Each node reports the version of its pod's image, and each membership change takes several
reconciles. Two invariants are checked throughout: a node's pod is not scaled away while the node is
still a member, and no pod is evicted while another pod of its role is down.
"""

import functools
import hashlib
import json

from msgspec.structs import replace

from dss_operator.clients.node_client import NodeError
from dss_operator.plan.plan import decoded_secret
from helpers.fakes.kube_api import Killed
from helpers.in_process.operator.reconciler import FakeNodes, Lab
from helpers.waiting import run

OLD, NEW, BROKEN = "dss-node:0.4.0", "dss-node:0.5.0", "dss-node:0.5.1"
UNSUPPORTED, TOO_NEW = "dss-node:0.3.0", "dss-node:0.6.0"
RELEASES = {
    UNSUPPORTED: ("0.3.0", 6), OLD: ("0.4.0", 7), NEW: ("0.5.0", 8), BROKEN: ("0.5.1", 8),
    TOO_NEW: ("0.6.0", 9),
}  # fmt: skip
PARTITIONS = 4


def table_of(nodes):
    nodes = sorted(nodes)
    return [{nodes[(p + at) % len(nodes)] for at in range(3)} for p in range(PARTITIONS)]


class Members(FakeNodes):
    def __init__(self, api, locks):
        super().__init__()
        self.api = api
        self.locks = {f"lock-{at + 1}": "voter" for at in range(locks)}
        self.table = table_of(["queue-1", "queue-2", "queue-3"])
        self.copies = list(self.table)
        self.mounted = ""
        """The token hashes that the kubelets have mounted into the pods so far."""
        self.data_level = 7

    def work(self):
        """Advance the fake nodes by one step.

        They promote Raft learners, move one queue partition, and see the latest auth Secret.
        """
        self.locks = dict.fromkeys(self.locks, "voter")
        for at in [p for p in range(PARTITIONS) if self.copies[p] != self.table[p]][:1]:
            self.copies[at] = self.table[at]
        if self.api.has("secrets", "demo-auth"):
            self.mounted = decoded_secret(self.api.get("secrets", "demo-auth"))["tokens.json"]

    def accepts(self, token):
        return hashlib.sha256(token.encode()).hexdigest() in self.mounted

    def image(self, member):
        return self.api.get("pods", f"demo-{member}")["spec"]["containers"][0]["image"]

    async def get(self, host, path, token):
        member = host.removeprefix("pod:demo-")
        if member in self.silent or not self.api.has("pods", f"demo-{member}"):
            raise NodeError("does not answer")
        if path == "/readyz":
            raise NodeError("answered 503", "cannot read its log")
        if not self.accepts(token):
            raise NodeError("answered 401")
        if path == "/v1/cluster":
            listed = json.loads(self.api.get("configmaps", "demo-peers")["data"]["CACHE_PEERS"])
            return {"nodes": [peer | {"role": "cache"} for peer in listed]}
        if path == "/v1/raft/members":
            rows = [{"node_id": m, "role": role, "up": m not in self.silent, "lost_disk": False}
                    for m, role in self.locks.items()]  # fmt: skip
            return {"groups": [{"members": rows, "change_under_way": False}] * 2}
        if path == "/v1/queue-nodes":
            placed = [node for row in self.table for node in row]
            return {"nodes": [{"node_id": m, "partitions": placed.count(m), "lost_disk": False}
                              for m in set(placed)]}  # fmt: skip
        groups = {16 + at: sorted(row) for at, row in enumerate(self.copies) if member in row}
        if member in self.locks:
            groups = dict.fromkeys((0, 1), sorted(m for m, r in self.locks.items() if r == "voter"))
        left = [{"group_id": 16 + at, "role": "learner", "voters": [], "applied_index": 0}
                for at, row in enumerate(self.copies)
                if member.startswith("queue") and member not in row]  # fmt: skip
        version, level = RELEASES[self.image(member)]
        env = self.api.get("pods", f"demo-{member}")["spec"]["containers"][0]["env"]
        caps = [int(each["value"]) for each in env if each["name"] == "FEATURE_LEVEL_MAX"]
        level = min([level, *caps])
        peers = [pod.removeprefix("demo-") for pod in self.api.names("pods")]
        return {
            "node_id": member, "boot_id": "1", "version": version, "feature_level": level,
            "links": {peer: {"up": peer not in self.silent} for peer in peers if peer != member},
            "groups": [
                self._group(at, member, voters)
                | {"feature_level": self.data_level, "leader": voters[0]}
                | {"commit_index": 9_000, "applied_index": 9_000}
                | {"role": "leader" if member == voters[0] else "follower"}
                for at, voters in groups.items()
            ] + left,
        }  # fmt: skip

    async def change(self, method, host, path, token, body=None):
        coming = (body or {}).get("node_id")
        member = coming or path.removesuffix("/remove").rpartition("/")[2]
        self.changes.append(f"{'+' if coming else '-'}{member}")
        if member.startswith("queue"):
            self.table = table_of(set().union(*self.table) ^ {member})
        elif coming:
            self.locks[member] = "learner"
        else:
            del self.locks[member]
        self.on_change(member)
        return {"new_copies": [1, 2, 3]}


def _with_partitions(spec):
    return spec | {"queue": {"partitions": PARTITIONS} | spec.get("queue", {})}


class ChangesLab(Lab):
    def __init__(self, default_image=NEW, **spec):
        off = {"enabled": False}
        spec = {"image": OLD, "redis": {"replicas": 1}} | spec
        super().__init__(monitoring={"grafana": off, "prometheus": off}, **_with_partitions(spec))
        self.nodes = Members(self.api, spec.get("lock", {}).get("replicas", 3))
        self.process(replace(self.settings, node_image=default_image))
        self.progress_messages = []
        """The message of the Progressing condition after each reconcile."""
        self.kills = 0
        self.stranded = {}
        """Callbacks that modify a pod after each controller round, by pod UID."""

    def want(self, **spec):
        spec = _with_partitions(spec) if "queue" in spec else spec
        self.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(spec))

    def recreate(self, **spec):
        """Delete the DSSCluster and create another one. The PVCs and the nodes' data stay."""
        monitoring = self.resource["spec"]["monitoring"]
        self.api.remove("dssclusters", "demo")
        self.make(monitoring=monitoring, **_with_partitions({"image": OLD} | spec))

    def strand(self, member, *, terminating=False):
        """Make a member's pod unschedulable or, with `terminating`, stuck in Terminating.

        A terminating pod is placed on the Kubernetes node `m1`.
        """
        status = self.unschedulable_status()

        def keep(pod):
            if terminating:
                pod["spec"]["nodeName"] = "m1"
                pod["metadata"]["deletionTimestamp"] = status["conditions"][0]["lastTransitionTime"]
            else:
                del pod["spec"]["nodeName"]
                pod["status"] = status

        self.nodes.silent.add(member)
        self.stranded[self.uids("pods")[f"demo-{member}"]] = keep

    def die_after(self, writes):
        """Make the operator crash after `writes` API writes, and at every membership change.

        There is no need to crash at a read, which leaves the same state as crashing after the
        preceding write.
        """

        def count(call):
            if len(self.api.writes) >= writes and call is self.api.writes[-1]:
                self.api.kill_at = 2 * len(self.api.calls)

        def die(member):
            raise Killed(member)

        self.api.forget_calls()
        self.api.fault_by, self.nodes.on_change = count, die

    def _ready(self, pod):
        member = pod.removeprefix("demo-")
        if not self.api.has("pods", pod) or member in self.nodes.silent:
            return False
        outside = member.startswith("lock") and member not in self.nodes.locks
        return not outside and self.nodes.image(member) != BROKEN

    def _kubernetes(self):
        api = self.api
        for name in api.names("pods"):
            pod, (owner, _, ordinal) = api.get("pods", name), name.rpartition("-")
            # only stranded pods are slow to terminate
            pod["metadata"].pop("deletionTimestamp", None)
            if ordinal == "trial":
                release = RELEASES.get(self.nodes.image("trial"))
                ended = {"reason": "StartError", "exitCode": 128}
                if release:
                    ended = {"message": json.dumps({"version": release[0], "level": release[1]})}
                state = {"name": "trial", "state": {"terminated": ended}}
                pod["status"] = {"containerStatuses": [state]}
            elif (
                api.has("statefulsets", owner)
                and int(ordinal) > api.get("statefulsets", owner)["spec"]["replicas"]
            ):
                members = set(self.nodes.locks).union(*self.nodes.copies, *self.nodes.table)
                assert name.removeprefix("demo-") not in members
                api.remove("pods", name)
        api.run_sets(self._ready)
        for name in api.names("pods"):
            pod = api.get("pods", name)
            pod["spec"]["nodeName"] = "machine"
            self.stranded.get(pod["metadata"]["uid"], lambda pod: None)(pod)

    async def run_rounds(self, count, every_s=10):
        for _ in range(count):
            self._kubernetes()
            self.nodes.work()
            evicted = len(self.api.evictions)
            try:
                await self.reconcile(every_s)
                await self.sample(0)
            except Killed:
                self.kills, self.api.kill_at = self.kills + 1, 0
                self.api.forget_calls()
                self.process()
            assert not self.cluster.failures
            for pod, _ in self.api.evictions[evicted:]:
                others = [name for name in self.api.names("pods") if name[:-1] == pod[:-1]]
                assert all(self._ready(name) for name in others)
            self.progress_messages.append(self.message("Progressing"))

    async def converge(self):
        for _ in range(120):
            await self.run_rounds(1)
            newest = self.status["observedGeneration"] == self.resource["metadata"]["generation"]
            if newest and self.condition("Progressing") == ("False", "Settled"):
                return await self.run_rounds(1)
        raise AssertionError(self.progress_messages[-1])

    def uids(self, plural):
        return {n: self.api.get(plural, n)["metadata"]["uid"] for n in self.api.names(plural)}

    def event_messages(self, reason):
        return [event["message"] for event in self.api.events if event["reason"] == reason]


def scenario(test):
    return functools.wraps(test)(lambda **given: run(test(**given)))


async def serving(**spec):
    lab = ChangesLab(**spec)
    await lab.converge()
    assert lab.condition("Ready") == ("True", "Serving")
    return lab

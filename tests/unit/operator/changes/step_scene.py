"""The observed state of a healthy cluster, which a test changes before it runs a single step."""

from unittest.mock import AsyncMock

import msgspec

import dss
from dss.base.levels import FEATURE_LEVEL
from dss.deploy.kube.names import CLUSTER_LABEL, ClusterRef
from dss.deploy.model import DSSCluster
from dss.server.common.store_status import PairServer, PairStatus
from dss_operator.changes.context import Findings, ReconcileContext, member_ids
from dss_operator.clients.node_client import MemberStatus
from dss_operator.state import Observed

EPOCH = "1970-01-01T00:00:00Z"


class Scene:
    """The cluster `c`, in which every member's address is its id."""

    def __init__(self, pods=3, **spec):
        self.spec = msgspec.convert({"name": "c"} | spec, DSSCluster)
        self.observed = Observed(owned={}, pods={}, pvcs={})
        self.kube, self.nodes, self.findings = AsyncMock(), AsyncMock(), Findings()
        self.bodies, self.pair, self.stage, self.ever_ready = {}, None, "single", True
        for role in ("lock", "queue", "cache", "redis"):
            members = member_ids(role, 2 if role == "redis" else pods)
            template = {"spec": {"containers": [{"name": "node", "image": "image"}]}}
            self.observed.owned["StatefulSet", f"c-{role}"] = {
                "metadata": {"name": f"c-{role}", "uid": role},
                "spec": {"replicas": len(members), "template": template},
            }
            for member in members:
                self._add(role, member, members)

    def _add(self, role, member, members):
        name = f"c-{member}"
        self.observed.pods[name] = {
            "metadata": {
                "name": name, "namespace": "ns", "uid": "pod-uid", "creationTimestamp": EPOCH,
                "labels": {CLUSTER_LABEL: "c", "app.kubernetes.io/component": role},
                "ownerReferences": [{"controller": True, "uid": role}],
            },
            "spec": {"nodeName": "machine", "containers": []},
            "status": {"podIP": member, "conditions": [{"type": "Ready", "status": "True"}]},
        }  # fmt: skip
        meta = {"name": f"data-{name}", "uid": "pvc-uid", "creationTimestamp": EPOCH}
        self.observed.pvcs[meta["name"]] = {"metadata": meta, "spec": {}}
        group = {"voters": members, "term": 1, "feature_level": FEATURE_LEVEL}
        group["role"] = "leader" if member == members[0] else "follower"
        ids = {"lock": (0, 1), "queue": (16,)}.get(role, ())
        if role != "redis":
            self.bodies[member] = {
                "version": dss.__version__,
                "feature_level": FEATURE_LEVEL,
                "groups": [group | {"group_id": each} for each in ids],
                "links": {each: {"up": True} for each in members},
            }

    def pod(self, member):
        return self.observed.pods[f"c-{member}"]

    def make_unready(self, *members):
        for member in members:
            self.pod(member)["status"]["conditions"] = []

    def silence(self, member):
        self.bodies[member] = None
        for body in filter(None, self.bodies.values()):
            body["links"].pop(member, None)

    def report_pair(self, state, primary):
        servers = [PairServer(name, "idle", 0, "") for name in ("redis-1", "redis-2")]
        self.pair = PairStatus(state, primary, False, 1, servers, "")

    async def poll(self):
        return {
            name: MemberStatus(member=name, pod="", pod_uid="", at_ms=0, body=body, pair=self.pair)
            for name, body in self.bodies.items()
        }

    def context(self, now=0):
        ref = ClusterRef(name="c", namespace="ns", uid="uid", redis_stage=self.stage)
        return ReconcileContext(
            spec=self.spec, ref=ref, observed=self.observed, status={}, ever_ready=self.ever_ready,
            poll=self.poll, token="", now=now, findings=self.findings,
        )  # fmt: skip

    @property
    def changes(self):
        """The requests that changed the cluster, as method and path."""
        return [f"{call.args[0]} {call.args[2]}" for call in self.nodes.change.call_args_list]

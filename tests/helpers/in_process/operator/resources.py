"""A test fixture for DSSQueues and DSSUsers. Its queue nodes run the real metadata machine."""

from urllib.parse import unquote

import msgspec

from dss.server.api.queues.schemas import parse_settings, render_detail
from dss.server.core.metadata.commands import ChangeQueue, DeleteQueue, Partition, Replica
from dss.server.core.metadata.machine import MetaMachine
from dss_operator.clients.node_client import NodeError
from dss_operator.plan.plan import decoded_secret
from dss_operator.resources.controller import ResourceController
from dss_operator.state import timestamp
from dss_operator.status.ready import state_of
from helpers.fakes.kube_api import Killed
from helpers.in_process.operator.changes import OLD, PARTITIONS, RELEASES, ChangesLab
from helpers.in_process.operator.reconciler import NS


class QueueApi:
    """The routes for queue settings."""

    def __init__(self, level):
        self.machine = MetaMachine()
        self.machine.set_level(0, 0, level)
        self.machine.table = (Partition((Replica("queue-1", "disk"),)),) * PARTITIONS
        self.is_down = False
        self.writes = 0

    def settings(self, name):
        return self.machine.queues[name].settings

    def patch(self, name, **fields):
        settings, named = parse_settings(fields, nested=False)
        default = msgspec.structs.replace(settings, partitions=settings.partitions or 1)
        self._apply(ChangeQueue(name, default, named))

    def _apply(self, command):
        self.writes += 1
        [(status, body)] = self.machine.apply(1, 0, [command])
        if status >= 400:
            raise NodeError(f"answered {status}", body["message"], status=status)

    async def __call__(self, method, host, path, token, body=None):
        name, queues = unquote(path.removeprefix("/v1/queues/")), self.machine.queues
        if self.is_down:
            raise NodeError("does not answer")
        if path.startswith("/v1/queues?"):
            managed = {name: self.settings(name).managed for name in queues}
            items = [{"name": name, "managed_by": m.by if m else ""} for name, m in managed.items()]
            return {"items": items, "next": None}
        if method == "DELETE":
            return self._apply(DeleteQueue(name))
        if method == "PATCH":
            if (target := body.get("dead_letter_queue")) and target not in queues:
                raise NodeError("answered 404", status=404)
            self.patch(name, **body)
        if name not in queues:
            raise NodeError("answered 404", status=404)
        return msgspec.json.decode(msgspec.json.encode(render_detail(queues[name])))


class ResourcesLab(ChangesLab):
    def __init__(self, image=OLD, **spec):
        one = {"replicas": 1}
        super().__init__(image=image, lock=one, cache=one, **spec)
        self.nodes.data_level = RELEASES[image][1]
        self.queues = self.nodes.change = QueueApi(self.nodes.data_level)

    def process(self, settings=None):
        cluster = super().process(settings)
        self.controller = ResourceController(self.deps(), {(NS, "demo"): cluster})
        return cluster

    def restart_with(self, **settings):
        self.process(msgspec.structs.replace(self.settings, **settings))

    async def poll(self):
        await self.controller.poll()
        for task in self.controller.tasks:
            await task

    async def steps(self, count=4, every_s=10):
        """Run the resources' task and the cluster's task in turn."""
        for _ in range(count):
            try:
                await self.poll()
            except Killed:
                self.process()
            await self.run_rounds(1, every_s)

    def declare(self, plural, name, namespace=NS, **spec):
        spec = {"cluster": "demo", "clusterNamespace": NS} | spec
        self.api.add(plural, {"metadata": {"name": name, "namespace": namespace}, "spec": spec})

    def change(self, plural, name, namespace=NS, **spec):
        self.api.edit(plural, name, lambda obj: obj["spec"].update(spec), namespace=namespace)

    def set_metadata(self, plural, name, namespace=NS, **fields):
        self.api.edit(plural, name, lambda obj: obj["metadata"].update(fields), namespace=namespace)

    def rotate(self, name):
        request = {"dss.io/rotate-token": str(self.api.version)}
        self.set_metadata("dssusers", name, annotations=request)

    def ready(self, plural, name, namespace=NS):
        """Return the reason and message of a resource's Ready condition."""
        return state_of(self.api.get(plural, name, namespace).get("status", {}))

    def token(self, name, namespace=NS):
        return decoded_secret(self.api.get("secrets", name, namespace))["DSS_TOKEN"]

    def start_pod(self, name, secret, kind=""):
        """Create a pod whose Secret exists, and return the pod's token."""
        self.create_pod(name, secret, kind)
        return self.token(secret)

    def create_pod(self, name, secret, kind=""):
        """Create a pod with `envFrom`, and its workload of this `kind`."""
        meta = {"name": name, "namespace": NS, "labels": {"pod-template-hash": "5d"}}
        if kind:
            self.api.add(f"{kind.lower()}s", {"metadata": meta, "spec": {}})
            owner = ("ReplicaSet", f"{name}-5d") if kind == "Deployment" else (kind, name)
            meta["ownerReferences"] = [{"kind": owner[0], "name": owner[1], "uid": "workload"}]
        spec = {"containers": [{"name": "app", "envFrom": [{"secretRef": {"name": secret}}]}]}
        pod = self.api.add("pods", {"metadata": meta, "spec": spec})
        pod["metadata"]["creationTimestamp"] = timestamp(self.clock.wall())


async def resources_lab(**spec):
    lab = ResourcesLab(**spec)
    await lab.converge()
    return lab

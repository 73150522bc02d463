"""A node gives the right figure for the request that examples/keda.yaml tells KEDA to send."""

import json
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml

from dss.client.sync import connect
from dss.deploy.kube.names import ClusterRef, resource_name
from dss.deploy.model import HTTP_PORT
from helpers.inputs.token_specs import bearer_of, secret_of, token_entry
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import request

EXAMPLE = Path(__file__).parents[3] / "examples/keda.yaml"
USER, AUTH, SCALED = yaml.safe_load_all(EXAMPLE.read_text())
[TRIGGER], [SECRET, CA] = SCALED["spec"]["triggers"], AUTH["spec"]["secretTargetRef"]
URL = urlsplit(TRIGGER["metadata"]["url"])


def test_example__names_the_operators_service_and_secret():
    ref = ClusterRef(name="demo", namespace="default", uid="uid")
    assert URL.netloc == f"{resource_name(ref, 'queue')}.default.svc:{HTTP_PORT}"
    assert USER["spec"]["cluster"] == ref.name
    assert SECRET["name"] == CA["name"] == USER["metadata"]["name"]
    assert (SECRET["key"], CA["key"]) == ("DSS_TOKEN", "DSS_CA_PEM")
    assert TRIGGER["authenticationRef"]["name"] == AUTH["metadata"]["name"]
    assert (TRIGGER["metadata"]["authMode"], SECRET["parameter"]) == ("bearer", "token")


@pytest.fixture
def server(tmp_path):
    made, tokens = Serve(tmp_path), tmp_path / "tokens.json"
    keda = token_entry("keda", role=USER["spec"]["role"], allow=USER["spec"]["allow"])
    entries = [token_entry("app"), keda]
    tokens.write_text(json.dumps(entries))
    try:
        made.start(AUTH_TOKENS_FILE=str(tokens))
        yield made
    finally:
        made.kill()


@pytest.mark.slow
@pytest.mark.smoke
def test_examples_request__counts_the_work_that_pods_have_or_could_take(server):
    def value():
        headers = bearer_of("keda") | {"Host": URL.netloc}
        reply = request("GET", server.url + URL.path, headers=headers)
        assert reply.status == 200
        return reply.body[TRIGGER["metadata"]["valueLocation"]]

    assert request("GET", server.url + URL.path).status == 401
    with connect(server.url, token=secret_of("app")) as client:
        queue = client.queue("tasks")
        queue.create(visibility=600)
        assert value() == 0
        queue.send_many(list(range(100)))
        queue.send("later", delay=600)
        assert len(queue.receive(max=16)) == 16
        assert value() == 100
        messages = f"{server.url}/v1/queues/tasks/messages"
        assert request("GET", messages, headers=bearer_of("keda")).status == 403
        queue.create(rate={"count": 1, "per_ms": 3_600_000})
        assert value() == 17
        # One full pod is enough to exceed the autoscaler's tolerance of 10%.
        assert value() > 1.1 * float(TRIGGER["metadata"]["targetValue"])
        queue.pause()
        assert value() == 16

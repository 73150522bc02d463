"""The SDK and the CLI against the nodes of a release that they no longer support."""

import pytest

from dss.base.errors import Conflict, Invalid
from dss.cli.main import main
from dss.client import Worker, connect
from helpers.processes.dss_up import Cluster
from helpers.waiting import run

ADVICE = "the node is older than this client: upgrade the nodes first"


@pytest.mark.slow
@pytest.mark.parametrize("released", ["9869a09"], indirect=True)
def test_nodes_of_0_3_0__calls_name_the_remedy_and_no_task_runs(
    released, tmp_path, request, capsys
):
    old = Cluster(tmp_path / "data", (1, 1, 1), {"PYTHONPATH": str(released)})
    request.addfinalizer(old.stop)
    old.start()
    ran = []

    async def scenario():
        async with connect(old.endpoints()) as client:
            worker = Worker(client)
            queue = client.queue(worker.queue)
            sent = await worker.task("record")(lambda: ran.append(1)).send()
            for call in (queue.status(sent), queue.cancel(sent), worker.run(signals=False)):
                with pytest.raises(Conflict, match=ADVICE):
                    await call
            with pytest.raises(Invalid, match=ADVICE):
                await queue.create(history=60)
            assert (ran, (await queue.stats())["ready"]) == ([], 1)
            return queue.name, sent

    name, sent = run(scenario())
    for command in (("task", "status"), ("queue", "cancel")):
        assert main([*command, name, sent, "--endpoints", old.endpoints()]) == 1
        assert ADVICE in capsys.readouterr().err
    assert main(["status", "--endpoints", old.endpoints()]) != 0
    assert "lock-1: supports only feature level 6" in "".join(capsys.readouterr())

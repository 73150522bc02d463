"""The Raft metrics on which the alerts about leaders and elections depend."""

from dss.server.consensus import metrics
from dss.server.observe.metrics import Registry
from helpers.in_process.raft_nodes import GROUP, run_with_hosts
from helpers.waiting import until


def test_has_leader__is_0_on_a_learner_whose_leader_is_silent():
    async def scenario(world):
        registry, host = Registry(), world.leader.host
        metrics.register(registry, host)
        raft, series = host.engine.groups[GROUP].raft, f'dss_raft_has_leader{{group="{GROUP}"}}'
        await until(lambda: f"{series} 1.0" in registry.render().decode())
        # The event loop does not run in between, so the node never acts on this state.
        state = raft.role, raft.now_ms
        raft.role, raft.now_ms = "learner", raft.now_ms + raft.settings.election_max_ms
        text = registry.render().decode()
        raft.role, raft.now_ms = state
        assert f"{series} 0.0" in text
        assert f'dss_raft_unplanned_elections_total{{group="{GROUP}"}}' in text

    run_with_hosts(scenario)

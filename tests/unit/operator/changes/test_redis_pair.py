"""The operator creates, migrates, restarts and heals a Redis pair.

helpers/in_process/operator/redis_pair.py checks the data.
"""

import msgspec
import pytest

from dss.server.pki import authority
from helpers.in_process.operator.changes import OLD, scenario
from helpers.in_process.operator.redis_pair import CLAIMS, FIRST, SECOND, PairLab, host_of, serving
from helpers.in_process.operator.tls import user_secret

ONE, TWO = {"replicas": 1}, {"replicas": 2}
REPLICATED = {"replicas": 2, "state": "replicated", "primary": FIRST}
RESTART = {"tolerations": [{"key": "changed"}]}


def redis_evictions(lab):
    return [pod.removeprefix("demo-") for pod, _ in lab.api.evictions if "redis" in pod]


@scenario
async def test_new_cluster__gets_a_pair_without_a_restart_and_then_writes_nothing():
    lab = await serving()
    assert (lab.status["redis"], lab.api.evictions) == (REPLICATED, [])
    assert lab.condition("Degraded") == ("False", "AsDeclared")
    lab.api.forget_calls()
    await lab.run_rounds(2)
    assert not lab.api.writes


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_new_cluster_with_one_replica__gets_one_redis():
    lab = await serving(redis=ONE)
    assert lab.status["redis"] == ONE
    assert not lab.api.has(CLAIMS, "data-demo-redis-2")


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_existing_cluster_without_the_field__keeps_one_redis_even_if_recreated():
    lab = await serving(redis=ONE)
    before = lab.state(), lab.uids("pods")
    lab.want(redis={})
    await lab.converge()
    assert (lab.state(), lab.uids("pods")) == before
    lab.recreate(image=OLD, lock=ONE)
    await lab.converge()
    assert lab.status["redis"] == ONE


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("writes", [1, 2, 3, 10_000])
@scenario
async def test_there_and_back_while_the_operator_crashes__keeps_the_data(writes):
    lab = await serving(redis=ONE)
    before = lab.state().keys(), lab.uids(CLAIMS), lab.secret("demo-redis")
    lab.die_after(writes)
    lab.want(redis=TWO)
    await lab.converge()
    assert lab.status["redis"] == REPLICATED
    await lab.fail_over()
    lab.want(redis=ONE)
    await lab.converge()
    assert (lab.state().keys(), lab.uids(CLAIMS), lab.secret("demo-redis")) == before
    assert (lab.status["redis"], lab.nodes.outages) == (ONE, 0)


@pytest.mark.smoke(first_only=True)
@pytest.mark.slow
@pytest.mark.parametrize("rounds", range(1, 12))
@pytest.mark.parametrize(("start", "other"), [(ONE, TWO), (TWO, ONE)])
@scenario
async def test_change_reverted_at_any_point__keeps_the_data(start, other, rounds):
    lab = await serving(redis=start)
    lab.want(redis=other)
    await lab.run_rounds(rounds)
    lab.want(redis=start)
    await lab.converge()
    assert lab.status["redis"] == (ONE if start == ONE else REPLICATED)


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_second_server_cannot_start__the_first_keeps_running_and_the_user_can_revert():
    lab = await serving(redis=ONE)
    pod = lab.uids("pods")["demo-redis-1"]
    lab.nodes.silent.add(SECOND)
    lab.want(redis=TWO)
    await lab.run_rounds(12)
    assert "demo-redis-2 is not ready" in lab.message("Progressing")
    lab.want(redis=ONE)
    await lab.converge()
    assert lab.uids("pods")["demo-redis-1"] == pod


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_failover_overtakes_the_scale_down__the_second_server_is_started_again():
    lab = await serving()
    lab.want(redis=ONE)
    await lab.run_rounds(1)
    lab.nodes.promote(SECOND)
    lab.nodes.work()
    await lab.converge()
    assert (lab.status["redis"], lab.nodes.changes) == (ONE, [FIRST])


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_recreated_with_one_replica_on_the_volumes_of_a_pair__keeps_the_newest_writes():
    lab = await serving()
    lab.nodes.promote(SECOND)
    lab.nodes.work()
    lab.recreate(image=OLD, lock=ONE, redis=ONE)
    await lab.converge()
    assert (lab.status["redis"], lab.nodes.changes) == (ONE, [FIRST])


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_stateful_set_deleted_or_its_stage_removed__stays_a_pair():
    lab = await serving()
    await lab.fail_over()
    del lab.api.get("statefulsets", "demo-redis")["metadata"]["annotations"]["dss.io/redis-stage"]
    await lab.run_rounds(2)
    lab.api.remove("statefulsets", "demo-redis")
    await lab.run_rounds(6)
    assert lab.status["redis"] == REPLICATED | {"primary": SECOND}


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_template_changed__standby_restarts_then_takes_over_then_the_other_restarts():
    lab = await serving()
    lab.want(pod=RESTART)
    await lab.converge()
    assert [pod for pod, _ in lab.api.evictions][-2:] == ["demo-redis-2", "demo-redis-1"]
    assert (lab.nodes.changes, lab.nodes.outages) == ([SECOND], 0)
    assert not lab.event_messages("StoreAlone")


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_standby_down__reported_and_the_primary_is_not_restarted():
    lab = await serving()
    lab.nodes.silent.add(SECOND)
    await lab.run_rounds(2)
    assert lab.condition("Ready") == ("True", "Serving")
    assert lab.condition("Degraded") == ("True", "StoreAlone")
    assert "until redis-2 on machine is back" in lab.message("Degraded")
    lab.want(pod=RESTART)
    await lab.run_rounds(15, every_s=100)
    assert redis_evictions(lab) == [SECOND]


@scenario
async def test_volumes_grow__both_claims_are_expanded_without_a_restart():
    lab = await serving()
    before = lab.uids("pods")
    lab.want(redis={"storage": {"size": "2Gi"}})
    await lab.run_rounds(2)
    for server in (FIRST, SECOND):
        claim = lab.api.get(CLAIMS, f"data-demo-{server}")
        assert claim["spec"]["resources"]["requests"] == {"storage": "2Gi"}
        claim["status"]["capacity"] = {"storage": "2Gi"}
    await lab.converge()
    assert (lab.status["redis"], lab.uids("pods")) == (REPLICATED, before)


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_machine_of_a_lone_primary_gone__its_volume_is_kept_until_a_forced_promotion():
    lab = await serving(healing={"redisVolume": "Replace"})
    before = lab.uids(CLAIMS)
    lab.nodes.promote(FIRST)
    lab.pin_volume(FIRST)
    lab.strand(FIRST)
    await lab.run_rounds(4, every_s=2_000)
    assert lab.uids(CLAIMS) == before
    assert lab.condition("Ready") == ("False", "RedisUnavailable")
    assert "kubectl dss -n ns -c demo promote redis-2 --force" in lab.message("Ready")
    lab.nodes.promote(SECOND)
    await lab.run_rounds(2)
    assert [name for name, _ in before.items() - lab.uids(CLAIMS).items()] == ["data-demo-redis-1"]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("cause", "reason", "ready"),
    [
        ("store_unreachable", "StoreUnreachable", "False"),
        ("store_full", "StoreFull", "True"),
        ("store_data_lost", "StoreDataLost", "True"),
        ("store_alone", "StoreAlone", "True"),
        ("store_failover_blocked", "StoreFailoverBlocked", "True"),
    ],
)
@scenario
async def test_problem_of_an_external_store__has_its_own_reason(cause, reason, ready):
    lab = PairLab(redis={"enabled": False, "externalUrl": "redis://own"})
    lab._check_pods = lambda: None  # there is no managed Redis to check
    await lab.converge()
    lab.nodes.problems = [cause]
    await lab.run_rounds(2)
    assert (lab.condition("Degraded"), lab.condition("Ready")[0]) == (("True", reason), ready)
    assert "redis" not in lab.status


@scenario
async def test_servers_share_a_machine__reported_without_degrading_the_cluster():
    lab = await serving()
    assert lab.condition("Spread") == ("False", "SharedMachine")
    assert "2 of 2 redis pods are on machine" in lab.message("Spread")
    for name in lab.api.names("pods"):
        lab.api.get("pods", name)["spec"]["nodeName"] = f"m{name[-1]}"
    await lab.reconcile()
    assert lab.condition("Spread") == ("True", "SeparateMachines")


@pytest.mark.slow
@scenario
async def test_tls_on_new_ca_and_tls_off__waits_for_both_servers_and_restarts_neither():
    lab = await serving()
    lab.want(tls={"enabled": True, "mode": "Require", "caOverlap": "1s"})
    await lab.converge()
    lab.nodes.frozen.add(SECOND)
    lab.annotate("dss.io/rotate-ca", "1")
    await lab.run_rounds(8)
    assert lab.status["tls"]["caRotation"] == "waiting for redis-2 to present the new certificate"
    assert lab.secret("demo-redis-identity")["anchors.crt"].count("BEGIN") == 2
    lab.nodes.frozen.clear()
    await lab.run_until(lambda: len(lab.bundle()) == 1)
    lab.want(tls={})
    await lab.converge()
    assert (lab.status["redis"], redis_evictions(lab)) == (REPLICATED, [])


@pytest.mark.slow
@scenario
async def test_own_certificate_lacks_the_servers_names__one_redis_until_it_has_loaded_them():
    lab = PairLab()
    ca = authority.create_authority(lab.now)
    lab.want(tls=lab.issue_secrets(ca))
    await lab.converge()
    assert lab.status["redis"] == ONE
    lab.want(redis=TWO)
    await lab.run_rounds(2)
    assert "add them to Secret own-redis" in lab.message("Progressing")
    hosts = tuple(map(host_of, ("redis", FIRST, SECOND)))
    lab.put_secret("own-redis", user_secret(ca, "redis", lab.now, hosts=hosts))
    lab.nodes.frozen.add(FIRST)
    await lab.run_rounds(3)
    assert "waiting for Redis to load its certificate" in lab.message("Progressing")
    lab.nodes.frozen.clear()
    await lab.converge()
    assert lab.status["redis"] == REPLICATED


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_second_server_has_data_that_the_first_lacks__scaling_down_keeps_its_volume():
    lab = await serving()
    advice = f"to keep only that of {FIRST}, run: dss store promote {FIRST} --force"
    report = msgspec.structs.replace(lab.nodes.report(), state="alone", advice=advice)
    lab.nodes.report, before = lambda: report, lab.uids(CLAIMS)
    lab.want(redis=ONE)
    await lab.run_rounds(8)
    assert lab.uids(CLAIMS) == before
    assert "choose one copy" in lab.message("Progressing")

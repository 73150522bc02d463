"""Celery's control state when the cache is cleared or loses it, against a real cluster."""

import pytest
from celery import uuid
from celery_lab import Lab
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError

from dss.base.names import RECORDS_QUEUE
from dss.celery import channel
from dss.client import Cache, Indeterminate
from helpers.processes.dss_up import dss
from helpers.waiting import wait_until


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


def declare(lab, *names, kind="topic"):
    with lab.app.connection_for_write() as connection:
        for name in names:
            Queue(name, Exchange("orders", kind), "order.new")(connection).declare()


def send(lab, routing_key="order.new"):
    lab.app.send_task("note", exchange="orders", routing_key=routing_key)


def lengths(lab, *names):
    return [lab.queue(name).stats()["ready"] for name in names]


def lose_cache(lab):
    lab.client.cache.delete_prefix(f"{lab.namespace}/", keep_control_state=False)


@pytest.mark.slow
@pytest.mark.smoke
def test_deletion_by_prefix__spares_what_celery_has_stored(lab):
    cache, prefix, backend = lab.client.cache, f"{lab.namespace}/", lab.app.backend
    lab.app.control.revoke("7")
    declare(lab, "billing")
    lab.app.send_task("note", ["x" * 2**20])
    results = {uuid(): 1, "order-7": 2, "report": "x" * 2**21, "long" * 100: 3}
    for task_id, result in results.items():
        backend.store_result(task_id, result, "SUCCESS")
    lab.app.GroupResult(uuid(), [lab.app.AsyncResult("order-7")]).save()
    stored = set(cache.keys(prefix))
    cache.set_many({f"{prefix}page": 1, f"{prefix}task/8": b"<p>", f"{prefix}exchange/usd": 1.1})

    assert cache.delete_prefix(prefix) == 3
    assert set(cache.keys(prefix)) == stored
    assert {task_id: backend.get_task_meta(task_id)["result"] for task_id in results} == results

    command = ("cache", "delete-many", "--prefix", prefix)
    env = {"DSS_ENDPOINTS": lab.cluster.url("cache-1")}
    spared = dss(*command, env=env)
    assert spared.stdout == "0 deleted\n"
    assert f"{len(stored)} kept" in spared.stderr
    assert dss(*command, "--no-keep-control-state", env=env).stdout == f"{len(stored)} deleted\n"


def test_prefix_names_the_bodies_of_large_tasks__they_are_deleted_unless_kept_explicitly(lab):
    lab.app.send_task("note", ["x" * 2**20])
    cache, prefix = lab.client.cache, f"{lab.namespace}/message/"
    assert cache.delete_prefix(prefix, keep_control_state=True) == 0
    assert cache.delete_prefix(prefix) == 3


@pytest.mark.slow
@pytest.mark.smoke
def test_every_queue_is_purged__the_bindings_remain(lab):
    declare(lab, "billing")
    assert lab.queue(RECORDS_QUEUE).purge() == 0
    env = {"DSS_ENDPOINTS": lab.cluster.endpoints()}
    purged = dss("queue", "purge", lab.queue(RECORDS_QUEUE).name, env=env)
    assert (purged.returncode, "internal" in purged.stdout) == (0, True)
    lose_cache(lab)
    send(lab)
    assert lengths(lab, "billing") == [1]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["topic", "fanout", "direct"])
@pytest.mark.parametrize("returning", [(), ("audit",)])
def test_lost_bindings__are_recovered_for_every_durable_queue(lab, kind, returning):
    declare(lab, "billing", "audit", kind=kind)
    lose_cache(lab)
    declare(lab, *returning, kind=kind)
    send(lab)
    assert lengths(lab, "billing", "audit", RECORDS_QUEUE) == [1, 1, 2]


def test_older_consumer_restores_only_its_binding__the_others_are_recovered(lab):
    declare(lab, "billing", "audit")
    cache, key = lab.client.cache, f"{lab.namespace}/exchange/orders"
    cache.set(key, [row for row in cache.get(key) if row[0]["queue"] == "audit"])
    send(lab)
    assert lengths(lab, "billing", "audit") == [1, 1]


def test_removed_binding_and_deleted_queue__are_not_recovered(lab):
    declare(lab, "billing", "audit", "gone")
    with lab.app.connection_for_write() as connection:
        connection.default_channel.queue_unbind("audit", "orders", "order.new")
    lab.queue("gone").delete()
    lose_cache(lab)
    send(lab)
    assert lengths(lab, "billing", "audit") == [1, 0]
    assert not lab.queue("gone").delete()


def test_backup_without_bindings__a_task_raises_or_is_reported(lab, caplog):
    lab.queue("billing").create()
    with pytest.raises(OperationalError, match=r"not sent.*the queues billing\."):
        send(lab)
    declare(lab, "audit")
    with pytest.raises(OperationalError, match=r"the queues billing\."):
        send(lab, "order.paid")
    send(lab)
    assert "only some of their queues" in caplog.text


def test_unroutable_task_while_all_queues_are_bound__raises(lab):
    lab.task("add", 1, 2).delay()
    lab.task("add", 1, 2).apply_async(queue="mail")
    assert not lab.queue(RECORDS_QUEUE).delete()
    declare(lab, "billing")
    with pytest.raises(OperationalError, match=r"not sent.*'nobody\.listens'.*correct the task's"):
        send(lab, "nobody.listens")


def test_broadcast_and_plain_message_without_listeners__are_dropped(lab):
    lab.queue("billing").create()
    lab.app.conf.task_queues = [Broadcast("everyone")]
    lab.app.send_task("note", queue="everyone")
    with lab.app.connection_for_write() as connection:
        connection.Producer().publish("hello", exchange="orders", routing_key="order.new")
    assert lab.app.control.ping(timeout=0.1) == []


def test_worker_whose_binding_is_lost__gets_named_commands_and_a_broadcast_raises(lab, monkeypatch):
    monkeypatch.setattr(channel, "COMMAND_S", 0)
    queue = lab.queue("worker@test.celery.pidbox")
    queue.create()

    def raises():
        queue.receive(wait=0.1)
        try:
            lab.app.control.shutdown()
        except OperationalError as error:
            return "workers are running" in str(error)

    wait_until("the consumer is noticed", raises, 30)
    lab.app.control.shutdown(destination=["worker@test"])
    assert queue.stats()["ready"] == 1


def test_revoke_of_many_tasks__keeps_its_progress_when_a_write_times_out(lab, monkeypatch):
    monkeypatch.setattr(channel, "COMMAND_S", 5)
    set_many, written = Cache.set_many, []

    async def fail_at_every_2500th_key(self, values, **options):
        before = len(written)
        written.extend(values)
        if len(written) // 2_500 > before // 2_500:
            raise Indeterminate("the backing store timed out")
        return await set_many(self, values, **options)

    monkeypatch.setattr(Cache, "set_many", fail_at_every_2500th_key)
    ids = [str(number) for number in range(2_501)]
    lab.app.control.revoke(ids)
    prefix = f"{lab.namespace}/revoked/"
    assert set(lab.client.cache.keys(prefix)) == {prefix + each for each in ids}

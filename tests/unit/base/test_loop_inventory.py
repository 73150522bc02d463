"""No long-lived task, thread or timer bypasses the mechanism of dss/base/tasks.py."""

import ast

import pytest

from helpers.faulty_loops.inventory import bypasses, sources

EXEMPT = {
    "The mechanism itself, or only a name that looks like a loop": [
        "dss/base/tasks.py _fire",
        "dss/server/consensus/host.py send",
    ],
    "It catches every error, and stops the node or passes the error to the caller": [
        "dss/celery/backlog.py _drain",
        "dss/celery/inbox.py _receive_forever",
        "dss/client/worker/lifespan.py _supervise",
        "dss/client/worker/threads.py _serve",
        "dss/server/consensus/host.py _tick",
        "dss/server/services/cache/waits.py _watch",
        "dss_operator/observe/observe.py _read",
    ],
    "Its error ends the worker's run": ["dss/client/worker/runner.py _receive_messages"],
    "A supervised function awaits it": [
        "dss/client/worker/outbox/relay.py _poll",
        "dss/server/backing_store/redis/pair/probe.py _poll",
        "dss/server/backing_store/redis/sentinel.py _poll",
    ],
    "A periodic timer, or the next request, starts it again": [
        "dss/celery/inbox.py _watch_delivery",
        "dss/client/queues/leases.py _extend_until_idle",
        "dss/client/queues/slots.py _release_stuck",
        "dss/client/transport/cache_router.py _run",
        "dss/client/transport/lock_router.py _follow",
        "dss/client/transport/stream.py _replace",
        "dss/server/api/http_server/connections.py _close_overdue",
        "dss/server/services/queues/schedules/runner.py _pass",
    ],
    "It serves one request, or waits for one deadline or event": [
        "dss/celery/inbox.py _linger",
        "dss/client/locks/nested.py poll",
        "dss/client/queues/subscription.py _flush",
        "dss/client/sync/loop_thread.py _stop_if_unused",
        "dss/client/transport/throttle.py _expire",
        "dss/client/worker/runner.py _settle_after_threads",
        "dss/server/api/http_server/disk_watchdog.py _respond",
        "dss/server/backing_store/redis/pipeline.py _check_deadline",
        "dss/server/consensus/backlog.py expire",
        "dss/server/consensus/forwarder.py _release",
        "dss/server/consensus/forwarder.py _watch_transfer",
        "dss/server/services/metadata/service.py _register",
        "dss/server/transport/calls.py _timed_out",
        "dss/server/transport/link.py _send_proof",
        "dss/server/transport/rpc.py check",
    ],
}
"""The functions that look like unprotected loops, by the reason why they need no protection."""


@pytest.mark.slow
def test_every_loop__is_supervised_or_essential_or_exempt():
    found = {f"{path} {name}" for path, tree in sources() for name in bypasses(tree)}
    exempt = {loop for loops in EXEMPT.values() for loop in loops}
    assert not found - exempt, "use @supervised, @essential or PeriodicTimer of dss.base.tasks"
    assert not exempt - found, "remove the obsolete exemptions"


@pytest.mark.parametrize(
    "source",
    [
        "async def loop():\n while True:\n  await work()",
        "async def loop():\n while on:\n  await work()\ntasks.spawn(loop())",
        "def loop():\n while on:\n  work()\nThread(target=loop)",
        "class A(Monitor):\n async def _run(self):\n  await forever()",
        "def loop():\n work()\n timers.call_later(1, loop)",
        "def loop():\n work()\n arm()\ndef arm():\n timers.call_at(1, loop)",
    ],
)
def test_a_new_unprotected_loop__is_found(source):
    assert len(bypasses(ast.parse(source))) == 1

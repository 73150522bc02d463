"""What becomes of a blocking client that the program never closes."""

import subprocess
import sys

import pytest

from dss.client import Closed, sync
from dss.client.sync import loop_thread
from helpers.fakes.cluster import FakeCluster, in_thread
from helpers.waiting import wait_until

PRELUDE = """
import atexit, sys, threading, time
from dss.client import sync

def in_daemon_thread(work):
    threading.Thread(target=work, daemon=True).start()
    entered.wait()

entered = threading.Event()
"""
EXITS = {
    "handler older than the client": ("""
atexit.register(lambda: client.lock("b", ttl=600).acquire() and held.check())
client = sync.connect(sys.argv[1])
held = client.lock("a", ttl=600).acquire()
""", []),
    "handler connects": ("""
atexit.register(lambda: sync.connect(sys.argv[1]).lock("a", ttl=600).acquire())
""", []),
    "daemon thread keeps working": ("""
def work():
    client.lock("a", ttl=600).acquire()
    with client.election("b", ttl=600):
        entered.set()
        time.sleep(600)

client = sync.connect(sys.argv[1])
client.lock("c", ttl=600).acquire()
ended = threading.Thread(target=client.lock("d", ttl=600).acquire)
ended.start()
ended.join()
in_daemon_thread(work)
""", ["a", "b"]),
    "daemon thread locks again": ("""
def work():
    with client.lock("a", ttl=600):
        entered.set()
        while not client._loop.client._locks.is_exiting:
            time.sleep(0.01)
        try:
            client.lock("b", ttl=600).acquire()
        except sync.Closed:
            return
        print("got a lock during the exit", file=sys.stderr)

sync.loop_thread.EXIT_WAIT_S = 10
client = sync.connect(sys.argv[1])
in_daemon_thread(work)
""", []),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("program", "still_held"), EXITS.values(), ids=EXITS)
def test_exit__finally_releases_all_locks_but_those_of_running_threads(program, still_held):
    def scenario(_):
        command = [sys.executable, "-c", PRELUDE + program, fake.urls[0]]
        done = subprocess.run(command, capture_output=True, text=True, timeout=55)
        assert (done.returncode, done.stderr) == (0, "")
        assert [name for name in "abcd" if fake.machine.describe(name, 0)["holders"]] == still_held

    in_thread(fake := FakeCluster(), scenario)


def test_dropped_client__closes_once_no_object_and_no_lock_needs_it(monkeypatch):
    def scenario(_):
        cache = sync.connect(fake.urls[0]).cache
        locks = sync.connect(fake.urls[0]).lock("a", ttl=3).acquire()._inner._locks
        unused = sync.connect(fake.urls[0])._loop.client._locks.affinity
        wait_until("the unused client closes", lambda: unused.ended, 20)
        cache.set("k", 1)
        assert (locks.affinity.open, fake.machine.held) == (True, 1)
        fake.apply([fake.command("session.end", {"session": each}) for each in locks.pool.live])
        affinity = cache._loop.client._locks.affinity
        del cache
        wait_until("the others close", lambda: locks.affinity.ended and affinity.ended, 20)

    monkeypatch.setattr(loop_thread, "DROPPED_POLL_S", 0.05, raising=False)
    in_thread(fake := FakeCluster(), scenario)


def test_dropped_client_that_has_exposed_its_asyncio_client__stays_open_and_warns(caplog):
    async def expose(inner):
        return inner

    client = sync.connect("http://127.0.0.1:1")
    inner, io_thread = client.run(expose), client._loop._running
    del client
    wait_until("the warning", lambda: "was never closed" in caplog.text, 20)
    assert __file__ in caplog.text
    assert inner._locks.affinity.open
    io_thread.close()


def test_signal_handler_closes_the_client_while_a_child_connects__the_call_raises_closed():
    client = sync.connect("http://127.0.0.1:1")
    loop, connect = client._loop, client._loop._connect
    loop._running.close()
    loop._forked()
    loop._connect = lambda: client.close() or connect()
    with pytest.raises(Closed):
        client.queue("jobs")

"""Installations with known data, whose directories a test can damage and put back."""

import os
import re
import shutil
import signal
import subprocess

from dss.client import sync
from dss.server.storage.lineage import read_lineage
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import dss, request
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess
from helpers.waiting import wait_until

# Root ignores permissions until it gives up its capabilities.
UNPRIVILEGED = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.geteuid() == 0 else []


def copy_directory(source, target):
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.tmp"))


def run_copy(command, source, target, *, is_live=False):
    """Run a shell command that copies the directory `$1` to `$2`."""
    target.mkdir(exist_ok=True)
    arguments = ["bash", "-o", "pipefail", "-c", command, "copy", source, target]
    done = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert is_live or done.returncode == 0, done.stderr  # Files of a running node can vanish.


class Lab:
    """Keeps three copies of its directories: `foreign`, `older` and `latest`."""

    def __init__(self, folder):
        self.folder, self.data = folder, folder / "data"
        self.messages, self.keys, self.token = set(), set(), 0

    def prepare(self):
        for copy in ("foreign", "older", "latest"):
            self.start()
            self.wait("the start", self.is_healthy)
            caches = list(self.data.glob("cache-*"))
            self.wait("the id", lambda c=caches: all(read_lineage(one).installation for one in c))
            self.wait("the first writes", lambda name=copy: self.write(name))
            self.token = self.next_token()
            self.stop()
            copy_directory(self.data, self.folder / copy)
            if copy == "foreign":
                shutil.rmtree(self.data)

    def reset(self):
        shutil.rmtree(self.data)
        copy_directory(self.folder / "latest", self.data)
        self.messages, self.keys = {"older", "latest"}, {"older", "latest"}
        self.deleted_keys, self.output = {"foreign"}, []

    def wait(self, what, condition):
        try:
            return wait_until(what, condition, 90)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.said()[-8000:]}") from None

    def write(self, name, timeout_s=30):
        """Try to send a message to a new queue and to set a key. Remember what is acknowledged."""
        queue, key = f"{self.url('queue')}/v1/queues/{name}", f"{self.url('cache')}/v1/cache/{name}"
        request("PUT", queue, {}, timeout=timeout_s)
        if request("POST", f"{queue}/messages", {"body": name}, timeout=timeout_s).status == 201:
            self.messages.add(name)
        if 200 <= request("PUT", key, name, timeout=timeout_s).status < 300:
            self.keys.add(name)
        return name in self.messages & self.keys

    def delete(self, key):
        assert request("DELETE", f"{self.url('cache')}/v1/cache/{key}", timeout=30).status == 204
        self.keys.remove(key)
        self.deleted_keys.add(key)

    def turn_over_log(self):
        """Send and purge messages until the queue nodes have freed their current log segments."""
        segments = list(self.data.glob("queue-*/wal/*.wal"))
        with sync.connect(self.url("lock")) as client:
            queue = client.queue("filler")
            queue.create()

            def are_freed():
                for _ in range(4):
                    queue.send(os.urandom(900_000))
                queue.purge()
                return not any(segment.exists() for segment in segments)

            self.wait("the next segments", are_freed)

    def move_to(self, copy):
        shutil.rmtree(self.data)
        copy.rename(self.data)

    def next_token(self):
        with sync.connect(self.url("lock")) as client, client.lock("orders") as held:
            return held.token

    def assert_has_everything(self):
        self.wait("the recovery", self.is_healthy)
        # The status may predate the restart of a Redis server.
        self.wait("new writes", lambda: self.write("afterwards") and self.is_healthy())
        with sync.connect(self.url("lock")) as client:
            for name in self.messages:
                assert client.queue(name).receive(wait=20)[0].body == name
            found = client.cache.get_many([*self.keys, *self.deleted_keys])
        assert found.keys() == self.keys
        assert self.next_token() > self.token
        assert "Traceback" not in self.said()

    def said(self):
        """Return everything that DSS has told the administrator."""
        replies = [request("GET", f"{url}/readyz", timeout=5) for url in self.urls()]
        return "\n".join([*self.output, *self.logs(), *map(str, replies), str(self.store())])

    def wait_for_advice(self, pattern):
        return self.wait(f"the advice {pattern!r}", lambda: re.search(pattern, self.said()))[0]

    def store(self):
        reply = request("GET", f"{self.url('cache')}/v1/store", timeout=5)
        return reply.body if reply.status == 200 else {}

    def dss(self, *arguments):
        done = dss(*arguments, env={"DSS_ENDPOINTS": ",".join(self.urls())})
        self.output.append(done.stdout + done.stderr)
        return done.returncode == 0

    def is_healthy(self):
        store = self.store()
        if not store.get("reachable") or (store["pair"] and store["pair"]["state"] != "replicated"):
            return False
        return all(request("GET", f"{url}/readyz", timeout=5).status == 200 for url in self.urls())


class ServeLab(Lab):
    """`dss serve`, with its SQLite file in the directory `store`."""

    def __init__(self, folder):
        super().__init__(folder)
        self.server, self.output = Serve(folder), []
        self.server.prefix = UNPRIVILEGED
        self.memory_url = f"sqlite://{self.data}/store/memory.db"

    def url(self, role):
        return self.server.url

    def urls(self):
        return [self.server.url]

    def logs(self):
        return [self.server.log()]

    def start(self):
        self.server.launch(PARTITIONS="2", MEMORY_URL=self.memory_url)

    def stop(self, *names):
        self.server.kill()
        self.output += self.logs()

    def shut_down(self):
        self.server.process.terminate()
        assert self.server.process.wait(90) == 0
        self.output += self.logs()


class UnprivilegedNodes(NodeProcesses):
    def command_of(self, name):
        return [*UNPRIVILEGED, *super().command_of(name)]


class ClusterLab(Lab):
    """Three lock nodes, three queue nodes, two cache nodes and a Redis pair."""

    def __init__(self, folder):
        super().__init__(folder)
        self.redis = {name: RedisProcess(self.data / name) for name in ("redis-1", "redis-2")}
        url = f"redis+pair://{','.join(each.address for each in self.redis.values())}/0"
        self.nodes = UnprivilegedNodes(self.data, (3, 3, 2), {"PARTITIONS": "2", "MEMORY_URL": url})
        self.memory_url, self.output = url, []
        for server in self.redis.values():
            server.prefix, server.process = UNPRIVILEGED, None

    def reset(self):
        super().reset()
        for lines in self.nodes.logs.values():
            lines.clear()

    def url(self, role):
        return self.nodes.urls(role)[-1]

    def urls(self):
        return self.nodes.endpoints().split(",")

    def logs(self):
        return [line for lines in self.nodes.logs.values() for line in list(lines)]

    def start(self):
        """Start every process that is not running."""
        for server in self.redis.values():
            if server.process is None or server.process.poll() is not None:
                server.start()
        for name in self.nodes.all_names():
            if not self.nodes.pid(name):
                self.nodes.start_node(name)

    def shut_down(self):
        self.nodes.send(self.nodes.all_names(), signal.SIGTERM)
        assert {self.nodes.wait_for_exit(name, 90) for name in self.nodes.all_names()} == {0}
        for server in self.redis.values():
            server.stop(signal.SIGKILL)  # Redis may ignore SIGTERM while it rewrites its log.

    def stop(self, *names):
        names = names or [*self.nodes.all_names(), *self.redis]
        self.nodes.send(names, signal.SIGKILL)
        for name in names:
            self.redis[name].stop() if name in self.redis else self.nodes.wait_for_exit(name)

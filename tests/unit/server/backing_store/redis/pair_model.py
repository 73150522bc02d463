"""A keeper with two in-memory models of Redis, for states and timings that are hard to stage."""

import asyncio
import itertools
import time
from contextlib import asynccontextmanager
from unittest.mock import Mock, patch

from redis.exceptions import ConnectionError as Disconnected
from redis.exceptions import ResponseError

from dss.server.backing_store.redis.marks import Marks
from dss.server.backing_store.redis.pair import probe
from dss.server.backing_store.redis.pair.history import History
from dss.server.backing_store.redis.pair.keeper import Keeper
from dss.server.backing_store.tenancy import Tenancy
from dss.server.core.metadata.commands import StoreRoles

HISTORY = History("")
_ids = itertools.count(1)


class Connection:
    """Stands in for a `Pipeline`."""

    def __init__(self, server):
        self.server, self.peer, self.id, self.name = server, (server.host, 6379), next(_ids), ""

    async def call(self, *command):
        return (await self.call_all(command))[0]

    async def call_all(self, *commands):
        if self not in self.server.clients:
            raise Disconnected("closed")
        replies = [self.server.execute(self, command) for command in commands]
        for reply in replies:
            if isinstance(reply, Exception):
                raise reply
        return replies

    async def close(self, reason, *, nowait):
        assert nowait, "a graceful close would wait for a hung server"
        self.server.clients.discard(self)


class Server:
    """A Redis server. `info` overrides INFO fields, and `refused` has words of failing commands."""

    def __init__(self, host):
        self.host, self.other, self.keys, self.close = host, self, 0, Mock()
        self.info, self.refused, self.commands = {}, set(), []
        self.confirms, self.barriers = True, 0
        self.history, self.writes = (), ()
        self.restart()

    def restart(self):
        self.run_id, self.source, self.users, self.clients = f"run{next(_ids)}", None, {}, set()
        self.settings = {"appendonly": "yes", "appendfsync": "always", probe.MIN_REPLICAS: "1"}
        self.is_reachable = self.accepts_replica = True

    def cut_off(self):
        """Become unreachable for the keeper, but not for the other server."""
        self.is_reachable, self.clients = False, set()

    def kill(self):
        self.restart()
        self.cut_off()

    async def connect(self):
        if not self.is_reachable:
            raise Disconnected("refused")
        self.clients.add(connection := Connection(self))
        return connection

    @property
    def is_linked(self):
        rules = self.other.users.get(self.settings.get("masteruser"), ())
        has_access = f">{self.settings.get('masterauth')}" in rules
        return has_access and self.source == (self.other.host, 6379)

    @property
    def disk(self):
        """The number of keys, the history's entries, and the version of each write."""
        return self.keys, self.history, self.writes

    @disk.setter
    def disk(self, contents):
        self.keys, self.history, self.writes = contents

    def fields(self):
        if self.is_linked:
            self.disk, self.barriers = self.other.disk, self.other.barriers
        fields = {
            "run_id": self.run_id, "loading": 0, "db0": f"keys={self.keys}", "aof_enabled": 1,
            "role": "slave" if self.source else "master", "cmdstat_publish": self.barriers,
            "connected_slaves": int(self.other.is_linked), "aof_last_bgrewrite_status": "ok",
            "master_link_status": "up" if self.is_linked else "down",
            "aof_rewrite_in_progress": 0, "aof_rewrite_scheduled": 0,
        }  # fmt: skip
        if self.source:
            fields["master_host"], fields["master_port"] = self.source
        return fields | self.info

    def execute(self, client, command):
        self.commands.append(command)
        if self.refused.intersection(command):
            return ResponseError("not allowed")
        match command:
            case ("SCRIPT", *_):
                return ResponseError("script flags are not supported")
            case ("CONFIG", "GET", name):
                return [name.encode(), self.settings.get(name, "").encode() or None]
            case ("INFO",):
                return "".join(
                    f"{key}:{value}\r\n" for key, value in self.fields().items()
                ).encode()
            case ("CONFIG", "SET", name, value):
                self.settings[name] = str(value)
            case ("PUBLISH", *_):
                self.barriers += 1
            case ("WAIT", *_):
                return int(self.other.is_linked and self.other.confirms)
            case ("REPLICAOF", host, port):
                self.source = None if host == "NO" else (host, port)
            case ("ACL", "WHOAMI"):
                return "default"
            case ("HMGET", _, *fields):
                return [None] * len(fields)
            case ("EXISTS", _):
                return bool(self.history)
            case ("LREM", _, 0, entry):
                self.history = tuple(each for each in self.history if each != entry)
            case ("LRANGE", *_):
                return [entry.encode() for entry in self.history]
            case ("EVAL", _, 0, *_):
                return [max(self.writes, default=self.keys), None]
            case ("EVAL", _, 1, _, *entries):
                if self.source or not (
                    self.settings[probe.MIN_REPLICAS] == "0" or self.other.is_linked
                ):
                    return ResponseError("the server refuses writes")
                self.keys, self.history = self.keys or 1, (*self.history, *entries)
            case ("ACL", "DRYRUN", *_):
                return b"OK"
            case ("ACL", "SETUSER", _, "on" | "off" as rule):
                self.accepts_replica = rule == "on"
            case ("ACL", "SETUSER", user, *rules):
                self.users[user] = rules
            case ("CLIENT", "SETNAME", name):
                client.name = name
            case ("CLIENT", "LIST", *_):
                return "".join(f"id={c.id} fd=1 name={c.name} \n" for c in self.clients).encode()
            case ("CLIENT", "KILL", "ID", number):
                self.clients = {each for each in self.clients if each.id != int(number)}
            case ("CLIENT", "KILL", "TYPE", "normal"):
                self.clients = {client}
        return b""


class Record:
    """The record of the roles. A swap wins only if `accepts` returns True."""

    def __init__(self):
        self.known, self.problem, self.refresh, self.swaps_s = StoreRoles(), "", Mock(), []
        self.accepts = lambda roles: True

    async def read(self):
        return self.known

    async def swap(self, roles):
        self.swaps_s.append(time.monotonic())
        if won := self.accepts(roles) and roles.term == self.known.term + 1:
            self.known = roles
        return won


class Pair:
    def __init__(self, tls):
        self.a, self.b, self.record = Server("a"), Server("b"), Record()
        self.a.other, self.b.other = self.b, self.a
        self.moved, self.lost = Mock(), Mock()
        servers = {"a": self.a, "b": self.b}
        marks = Marks("dss:", Tenancy())
        self.keeper = Keeper(servers, self.record, HISTORY, marks, self.moved, self.lost, tls=tls)

    @property
    def roles(self):
        """The recorded primary, and whether a standby is recorded."""
        return self.record.known.primary, bool(self.record.known.standby)


@asynccontextmanager
async def model_pair(*, formed=True, tls=False):
    """Yield a pair. If `formed`, `a` is the primary of one key, and `b` is its standby."""
    pair = Pair(tls)
    with patch.object(probe, "Pipeline", lambda connection, timeout_s: connection):
        pair.keeper.start()
        try:
            if formed:
                pair.a.keys = 1
                await asyncio.sleep(4.1)
                assert pair.roles == ("a", True)
            yield pair
        finally:
            await pair.keeper.stop()

"""A Raft engine for tests, whose background snapshot jobs run only when the test runs them."""

import random
from collections.abc import Callable, Iterator
from typing import Any

from dss.server.core.locks.commands import Acquire, SessionCreate
from dss.server.core.locks.machine import LockMachine
from dss.server.core.raft import messages as msg
from dss.server.core.raft.messages import Configuration, Member
from dss.server.core.raft.settings import RaftSettings
from dss.server.engine.engine import Engine
from dss.server.engine.group import Proposal
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal
from simulation.disk import SimFiles

GROUP = 1
ALONE = Configuration((Member("a", "inc"),))


class StatusSink:
    def __init__(self) -> None:
        self.statuses: list[int] = []

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self.statuses.append(status)

    def flush(self) -> None: ...


class Loop:
    """A Raft engine and its I/O callbacks. Background jobs stay queued until the test runs them."""

    def __init__(self, configuration: Configuration = ALONE, **options: Any) -> None:
        self.now = 0
        self.sent: list[Any] = []
        self.offloaded: list[tuple[Callable[[], None], Callable[[], None]]] = []
        self.responses = StatusSink()
        self.files = SimFiles(random.Random(1))
        self.store = SnapshotStore(SimFiles(random.Random(2)))
        self.engine = Engine(
            node_id="a",
            incarnation="inc",
            wal=Wal.open(self.files, segment_bytes=1 << 20)[0],
            recovered={},
            snapshots=self.store,
            settings=RaftSettings(apply_align_entries=options.pop("align", 1_024)),
            rng=lambda gid: random.Random(gid),
            hooks=self,
            **options,
        )
        self.machine = CountingMachine()
        self.engine.create_group(GROUP, configuration, self.machine)
        self.group = self.engine.groups[GROUP]
        self.run()

    def now_ms(self) -> int:
        return self.now

    def wall_offset_ms(self) -> int | None:
        return None

    def send(self, peer: str, message: msg.RaftMessage) -> None:
        self.sent.append(message)

    def flush(self) -> None: ...

    def wake(self) -> None: ...

    def soon(self, step: Callable[[], None]) -> None:
        raise AssertionError("nothing here is so large")

    def refused(self, group: int, proposal: Proposal, code: str, leader: str | None) -> None: ...

    def role_changed(self, *of: Any) -> None: ...

    def voted(self, *of: Any) -> None: ...

    def applied(self, group: int) -> None: ...

    def offload(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        self.offloaded.append((work, done))

    def run(self, cycles: int = 6) -> None:
        for _ in range(cycles):
            self.now += 1
            self.engine.tick()
            if self.engine.begin():
                self.engine.sync()
            self.engine.finish()

    def run_offloaded(self, at: int = 0) -> None:
        """Run one offloaded job, by default the oldest, and then its completion callback."""
        work, done = self.offloaded.pop(at)
        work()
        done()

    def do(self, *commands: Any) -> None:
        items = b"".join(self.machine.codec.encode_item(0, command) for command in commands)
        self.engine.propose(GROUP, [0] * len(commands), items, commands, self.responses)
        self.run(3)

    def fill(self, locks: int) -> None:
        self.do(SessionCreate(session="s", name="", ttl_ms=60_000))
        for first in range(0, locks, 1_000):
            names = range(first, min(first + 1_000, locks))
            self.do(*(Acquire(session="s", name=f"lock/{at}", owner=f"o{at}") for at in names))
        self.responses.statuses.clear()


class CountingMachine(LockMachine):
    """A lock state machine that counts `snapshot()` calls and `snapshot_pieces()` chunks."""

    def __init__(self) -> None:
        super().__init__()
        self.pieces = 0
        self.whole = 0

    def snapshot(self) -> bytes:
        self.whole += 1
        return super().snapshot()

    def snapshot_pieces(self) -> Iterator[bytes]:
        for piece in super().snapshot_pieces():
            self.pieces += 1
            yield piece

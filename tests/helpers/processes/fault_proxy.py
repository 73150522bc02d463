"""A TCP proxy between the peer ports of nodes, which can cut each direction of each link.

The proxy runs in its own process (`python fault_proxy.py`) so that the workload's threads do not
slow it down. `FaultProxy` starts that process and controls it with JSON lines. A rule applies to
the bytes from one node to another, whichever of the two opened the connection:

    pass   bytes are forwarded, after `delay_ms` and at `bytes_per_s` if those are set
    hold   bytes are forwarded in order once the link heals, as if TCP had retransmitted them
    drop   bytes are discarded; a connection that lost bytes is reset once the link heals

A cut direction also withholds the close of a connection, so the other side learns of it only when
the link heals. `reset` immediately aborts all connections between two nodes with RST, and with
`refuse` it aborts new connections too.
"""

import asyncio
import json
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Iterable
from typing import Any

PASS, HOLD, DROP = "pass", "hold", "drop"
PACKET_BYTES = 8_192
HELD_BYTES_MAX = 4 << 20
"""The limit per connection and direction. Above it the proxy stops reading, so the sender sees TCP
backpressure.
"""


class Rule:
    """What happens to bytes from one node to another."""

    def __init__(self) -> None:
        self.mode = PASS
        self.delay_ms = self.bytes_per_s = 0


class Proxy:
    """A TCP proxy that injects network faults between nodes. It runs in a child process."""

    def __init__(self) -> None:
        self.rules: dict[tuple[str, str], Rule] = {}
        self.refused: set[frozenset[str]] = set()
        self.pipes: set[_Pipe] = set()

    def rule(self, source: str, target: str) -> Rule:
        return self.rules.setdefault((source, target), Rule())

    async def listen(self, dialer: str, target: str, port: int) -> int:
        """Open and return a proxy port that forwards connections from `dialer` to `target`.

        `port` is the port on which `target` really listens.
        """
        loop = asyncio.get_running_loop()

        def accepted() -> asyncio.Protocol:
            near, far = _Pipe(self, dialer, target), _Pipe(self, target, dialer)
            near.other, far.other = far, near
            task = loop.create_task(_connect(far, port))
            near.connect_task = far.connect_task = task
            return near

        server = await loop.create_server(accepted, "127.0.0.1", 0)
        return int(server.sockets[0].getsockname()[1])

    def change(self, source: str, target: str, mode: str, delay_ms: int, bytes_per_s: int) -> None:
        rule = self.rule(source, target)
        rule.bytes_per_s = bytes_per_s
        was, rule.mode, rule.delay_ms = rule.mode, mode, delay_ms
        if was != mode:
            for pipe in list(self.pipes):
                if (pipe.source, pipe.target) == (source, target):
                    pipe.apply_rule()

    def reset(self, one: str, other: str, refuse: bool) -> None:
        pair = frozenset((one, other))
        (self.refused.add if refuse else self.refused.discard)(pair)
        for pipe in list(self.pipes):
            if frozenset((pipe.source, pipe.target)) == pair:
                pipe.abort()


async def _connect(far: _Pipe, port: int) -> None:
    try:
        await asyncio.get_running_loop().create_connection(lambda: far, "127.0.0.1", port)
    except OSError:
        far.ended = True
        far.close_other()


class _Pipe(asyncio.Protocol):
    """One direction of a proxied connection, from the node `source` to the node `target`.

    This object owns the socket to `source` and reads from it. It forwards the bytes through the
    socket of `other`, the pipe for the opposite direction.
    """

    def __init__(self, proxy: Proxy, source: str, target: str) -> None:
        self.proxy = proxy
        self.source, self.target = source, target
        self.rule = proxy.rule(source, target)
        self.other: _Pipe
        self.connect_task: asyncio.Task[None]
        self.transport: asyncio.Transport | None = None
        self.buffered: list[bytes] = []
        """Bytes not yet forwarded, because they are held or the other side is not connected yet."""
        self.lost = False
        self.ended = False
        self.due_s = 0.0
        """The time at which the last delayed bytes are forwarded. Later bytes must not overtake
        them.
        """

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.proxy.pipes.add(self)
        sock = transport.get_extra_info("socket")
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if frozenset((self.source, self.target)) in self.proxy.refused or self.other.ended:
            self.abort()
            return
        self.other.apply_rule()

    def data_received(self, data: bytes) -> None:
        if self.rule.mode == DROP:
            self.lost = True
        elif self.rule.mode == HOLD or self.buffered or self.other.transport is None:
            self.buffered.append(data)
            if sum(map(len, self.buffered)) > HELD_BYTES_MAX and self.transport is not None:
                self.transport.pause_reading()
        else:
            loop = asyncio.get_running_loop()
            now = loop.time()
            if self.rule.bytes_per_s:
                self.due_s = max(now + self.rule.delay_ms / 1_000, self.due_s)
                for start in range(0, len(data), PACKET_BYTES):
                    packet = data[start : start + PACKET_BYTES]
                    self.due_s += len(packet) / self.rule.bytes_per_s
                    loop.call_at(self.due_s, self._forward_delayed, packet)
            elif self.rule.delay_ms or now < self.due_s:
                self.due_s = max(now + self.rule.delay_ms / 1_000, self.due_s + 1e-6)
                loop.call_at(self.due_s, self._forward_delayed, data)
            else:
                self.other.transport.write(data)

    def _forward_delayed(self, data: bytes) -> None:
        if self.rule.mode == DROP:
            self.lost = True
        elif self.rule.mode == HOLD:
            self.buffered.append(data)
        elif self.other.transport is not None:
            self.other.transport.write(data)

    def apply_rule(self) -> None:
        """Forward, keep or drop the buffered bytes, according to this direction's fault rule.

        This is called when the rule changes, and when the other side of the connection opens.
        """
        if self.rule.mode == DROP:
            self.lost = self.lost or bool(self.buffered)
            self.buffered.clear()
        if self.rule.mode != PASS:
            return
        if self.lost:
            self.abort()
            return
        if self.other.transport is not None:
            for data in self.buffered:
                self.other.transport.write(data)
            self.buffered.clear()
            if self.transport is not None:
                self.transport.resume_reading()
        if self.ended:
            self.close_other()

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended = True
        self.transport = None
        self.proxy.pipes.discard(self)
        if self.rule.mode == PASS:
            self.close_other()
        else:
            self.proxy.pipes.add(self)  # close the other side when the link heals

    def close_other(self) -> None:
        self.proxy.pipes.discard(self)
        if self.other.transport is not None:
            self.other.transport.close()

    def abort(self) -> None:
        """Send RST to both ends of the connection, even if the link between them is cut."""
        for pipe in (self, self.other):
            self.proxy.pipes.discard(pipe)
            transport, pipe.transport = pipe.transport, None
            if transport is not None:
                sock = transport.get_extra_info("socket")
                if sock is not None and sock.fileno() >= 0:
                    linger = struct.pack("ii", 1, 0)
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                transport.abort()


async def serve() -> None:
    """Run the proxy. Execute the JSON commands that `FaultProxy` writes to stdin, until EOF."""
    proxy = Proxy()
    loop = asyncio.get_running_loop()
    commands = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(commands), sys.stdin)
    while line := await commands.readline():
        command = json.loads(line)
        result: Any = None
        if command["do"] == "listen":
            result = [await proxy.listen(*pair) for pair in command["pairs"]]
        elif command["do"] == "change":
            for source, target in command["pairs"]:
                proxy.change(source, target, command["mode"], command["delay_ms"], command["rate"])
        else:
            for one, other in command["pairs"]:
                proxy.reset(one, other, command["refuse"])
        print(json.dumps(result), flush=True)


class FaultProxy:
    """Starts and controls the proxy process. Call `stop()` to end the process.

    The methods that inject faults identify each link by a (source node, target node) pair.
    """

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self._lock = threading.Lock()

    def _command(self, **command: Any) -> Any:
        with self._lock:
            process = self._process
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(json.dumps(command) + "\n")
            process.stdin.flush()
            line = process.stdout.readline()
            assert line, "the fault proxy has ended"
            return json.loads(line)

    def listen(self, pairs: Iterable[tuple[str, str, int]]) -> list[int]:
        """Open a proxy port for each (dialer, target, target port), and return the port numbers."""
        return list(self._command(do="listen", pairs=list(pairs)))

    def change(
        self, pairs: Iterable[tuple[str, str]], mode: str, delay_ms: int = 0, bytes_per_s: int = 0
    ) -> None:
        self._command(
            do="change", pairs=list(pairs), mode=mode, delay_ms=delay_ms, rate=bytes_per_s
        )

    def reset(self, pairs: Iterable[tuple[str, str]], *, refuse: bool) -> None:
        self._command(do="reset", pairs=list(pairs), refuse=refuse)

    def stop(self) -> None:
        process = self._process
        assert process.stdin is not None
        process.stdin.close()
        try:
            process.wait(10)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        assert process.stdout is not None
        process.stdout.close()


if __name__ == "__main__":
    asyncio.run(serve())

"""The address of a database server, which can move to another server without closing a socket."""

import socket
import tempfile
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import sqlalchemy as sa


class Address:
    """Forwards a Unix socket. Connections from before the end of a failover stay silent.

    Attributes:
        unanswered: how many connections were opened during a failover.
    """

    def __init__(self, path, target):
        self.unanswered = 0
        self._target = target
        self._is_down = False
        self._generation = 0
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(path)
        self._listener.listen(128)
        self._sockets = [self._listener]
        self._accepting = threading.Thread(target=self._accept, daemon=True)
        self._accepting.start()

    def begin_failover(self):
        self._is_down = True
        self._generation += 1

    def end_failover(self):
        self._is_down = False

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._sockets.append(client)
                if self._is_down:
                    self.unanswered += 1
                    continue
                server = socket.socket(socket.AF_UNIX)
                self._sockets.append(server)
                server.connect(self._target)
                for ends in (client, server), (server, client):
                    arguments = (*ends, self._generation)
                    threading.Thread(target=self._copy, args=arguments, daemon=True).start()

    def _copy(self, source, target, generation):
        with suppress(OSError):
            while (data := source.recv(65_536)) and generation == self._generation:
                target.sendall(data)
            if generation == self._generation:
                target.shutdown(socket.SHUT_RDWR)

    def close(self):
        for end in self._sockets:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
            end.close()


@contextmanager
def moving_address(url):
    """Yield an `Address` for the server of a URL, and the URL that leads through it."""
    url = sa.make_url(url)
    with tempfile.TemporaryDirectory() as folder:
        if "host" in url.query:
            name, moved = ".s.PGSQL.5432", {"host": folder}
            target = str(Path(url.query["host"], name))
        else:
            name, moved = "socket", {"unix_socket": f"{folder}/socket"}
            target = url.query["unix_socket"]
        address = Address(f"{folder}/{name}", target)
        try:
            yield address, url.update_query_dict(moved)
        finally:
            address.close()

"""Finds the cache values that hold the bodies of a saved queue's large Celery messages."""

from collections.abc import Iterator

from msgspec.structs import replace

from dss.base.control_keys import is_message_chunk
from dss.client.cache.large_values import is_reference
from dss.server.backup.archive import read_part
from dss.server.backup.saved_queue import SavedQueue
from dss.server.core.queues.commands import Message, RestoredMessage
from dss.server.storage.cache_files import SavedValue, decode_values
from dss.server.storage.manifest import digest


class LargeMessages:
    """The large messages of a queue that is restored under the name `target`.

    A worker deletes a message's chunks when it acknowledges the stub. Under another name, each
    message therefore gets a new id, so that consuming it cannot destroy the original.
    """

    def __init__(self, saved: SavedQueue, target: str) -> None:
        self._saved = saved
        self._target = target
        self._positions: dict[str, int] = {}
        self._new_ids: dict[str, str] = {}

    def add(self, item: RestoredMessage) -> None:
        """Remember a message if it is a stub."""
        if message_id := _id_of(item.message):
            self._positions[message_id] = item.position

    def verify(self) -> int:
        """Read the chunks of the added stubs, and return how many stubs have none."""
        is_copy = self._target != self._saved.entry.name
        for old, _ in self._read():
            self._new_ids[old] = digest(f"{old}{self._target}".encode())[:32] if is_copy else old
        return len(self._positions) - len(self._new_ids)

    def chunks(self, after: int) -> Iterator[SavedValue]:
        """Yield the cache values for the stubs whose position is above `after`."""
        for old, chunk in self._read():
            if self._positions[old] > after:
                yield replace(chunk, key=chunk.key.replace(old, self._new_ids[old]))

    def renamed(self, message: Message) -> Message:
        """Return the message, with the id of its restored chunks if it is a stub."""
        old = _id_of(message)
        if old not in self._new_ids:
            return message
        return replace(
            message, body=message.body.replace(old.encode(), self._new_ids[old].encode(), 1)
        )

    def _read(self) -> Iterator[tuple[str, SavedValue]]:
        for part in self._saved.manifest.cache if self._positions else ():
            for value in decode_values(read_part(self._saved.folder, part)):
                message_id = value.key.split("/")[-2] if is_message_chunk(value.key) else ""
                if message_id in self._positions:
                    yield message_id, value


def _id_of(message: Message) -> str:
    return message.body.split(b" ", 2)[1].decode() if is_reference(message.body) else ""

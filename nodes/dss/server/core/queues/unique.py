"""The `unique_id`s of a queue's messages that have never been delivered."""

from collections.abc import Iterable, Iterator
from hashlib import blake2b

from dss.server.core.queues.sizes import UNIQUE_ID_BYTES, Totals, shrunk


def unique_hash(unique_id: str) -> bytes:
    """Hash an id to 128 bits, instead of a key's 64, because a collision would lose a message."""
    return blake2b(unique_id.encode("utf-8", "surrogatepass"), digest_size=16).digest()


class UniqueIds:
    """Maps the hash of each id to the sequence number of its message, and back."""

    __slots__ = ("_hashes", "_partition", "sequences")

    def __init__(self, partition: Totals) -> None:
        self.sequences: dict[bytes, int] = {}
        self._hashes: dict[int, bytes] = {}
        self._partition = partition

    @property
    def memory(self) -> int:
        return len(self.sequences) * UNIQUE_ID_BYTES

    def add(self, sequence: int, digest: bytes) -> None:
        """Give an id to a new message. Any previous holder must have outlived its TTL."""
        if digest in self.sequences:
            self.free((self.sequences[digest],))
        self.sequences[digest], self._hashes[sequence] = sequence, digest
        self._partition.memory += UNIQUE_ID_BYTES

    def free(self, sequences: Iterable[int]) -> None:
        """Free the ids of messages that were leased or removed."""
        for sequence in filter(self._hashes.__contains__, sequences):
            del self.sequences[self._hashes.pop(sequence)]
            self._partition.memory -= UNIQUE_ID_BYTES

    def save(self) -> Iterator[tuple[int, bytes]]:
        return iter(self._hashes.items())

    def clear(self) -> None:
        self._partition.memory -= self.memory
        self.sequences, self._hashes = {}, {}

    def shrink(self) -> None:
        self.sequences, self._hashes = shrunk(self.sequences), shrunk(self._hashes)

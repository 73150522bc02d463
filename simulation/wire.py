"""The timing of one direction of a throttled link."""

from collections.abc import Iterator
from typing import Final

BYTES_PER_MS: Final = 125
"""1 Mbit/s, so that a run needs few bytes to saturate the link."""
DELAY_MS: Final = 35
PACKET_BYTES: Final = 1_500


class Wire:
    """A bottleneck with an unlimited queue.

    Attributes:
        free_ms: when the last queued byte leaves.
    """

    def __init__(self) -> None:
        self.free_ms = 0.0

    def transmit(self, data: bytes, now_ms: float) -> Iterator[tuple[float, bytes]]:
        """Split `data` into packets, and yield each with its arrival time."""
        for start in range(0, max(1, len(data)), PACKET_BYTES):
            packet = data[start : start + PACKET_BYTES]
            self.free_ms = max(self.free_ms, now_ms) + len(packet) / BYTES_PER_MS
            yield self.free_ms + DELAY_MS, packet

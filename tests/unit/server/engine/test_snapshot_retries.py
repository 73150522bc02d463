"""A leader does not resend a snapshot's bytes while they may be in transit."""

from engine_world import World

from dss.server.core.raft.messages import SnapshotChunk
from dss.server.engine.group import NULL_SINK
from dss.server.engine.snapshotter import SNAPSHOT_RETRY_BYTES


def test_chunks_are_lost__retries_and_the_last_chunk_are_short_and_the_transfer_ends():
    world = World(snapshot_every=20)
    leader = world.elect()
    away = next(node for node in world.nodes.values() if node is not leader)
    away.crash()
    for first in range(1_000, 2_000, 20):
        leader.propose(NULL_SINK, *range(first, first + 20))
        world.run(1)
    sizes, send = [], leader.send

    def lose_the_first_chunks(peer, message):
        if type(message) is SnapshotChunk:
            sizes.append(len(message.data))
        if type(message) is not SnapshotChunk or len(sizes) > 2:
            send(peer, message)

    leader.send = lose_the_first_chunks
    away.start()
    world.run(400)
    assert away.group.applied_index == leader.group.applied_index
    assert [size > SNAPSHOT_RETRY_BYTES for size in sizes] == [True, False, False, True, False]

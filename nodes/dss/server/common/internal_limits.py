"""The limits and timeouts that several modules of the server or its tools share.

The name of a limit includes its unit, and its docstring gives the reason. The limits that users can
reach are in base/limits.py.
"""

from typing import Final

from dss.base.limits import KIB, MIB

# --- Raft ---
PEER_SILENCE_MS: Final = 2_000
"""A node closes its link to a peer that is silent for this long, or for ELECTION_MAX_MS if that is
longer. Raft has replaced such a peer by then, and calls to it should fail instead of waiting.
"""
CLOCK_SKEW_MS_MAX: Final = 5_000
"""Two nodes' clocks agree if they differ by at most this much."""
DISK_CHECK_MS: Final = 200
"""How often a node compares its disk with its peers' disks."""
DISK_SLOW_MS: Final = 25
"""A disk that usually syncs faster than this never counts as slow. Ordinary cloud volumes, and
the scheduling delays of a busy machine, stay below it.
"""
HANDOVER_RATIO: Final = 5
"""A disk, process or network is slow only if a quorum of peers is this many times as fast."""
DISK_STALL_MS: Final = 1_000
"""A disk counts as stalled if a sync takes this long. A node cannot lead at that speed."""
SNAPSHOT_CHUNK_BYTES: Final = 512 * KIB
"""The size of one chunk of a snapshot transfer: small enough not to delay heartbeats."""
SNAPSHOT_EVERY_ENTRIES: Final = 50_000
SNAPSHOT_EVERY_BYTES: Final = 32 * MIB
"""A group takes a snapshot when its log has grown by this much since the previous one."""
BACKOFF_MS_MAX: Final = 60_000
"""The longest time for which a member can be told not to start elections. The backoff must expire
even if the tool that requested it crashes.
"""
SNAPSHOT_KEEP_MS: Final = 60_000
"""How long a leader keeps an outdated snapshot for a transfer that makes no progress.

A follower that is slow or briefly disconnected can then resume the transfer.
"""
TRANSFER_LOG_BYTES_MAX: Final = 128 * MIB
"""How much log a leader retains in memory for a follower that is receiving a snapshot.

The follower can then catch up from the log, without a second snapshot. The limit is four times the
amount of new log after which a snapshot is taken. A node uses at most a quarter of its memory.
"""
SNAPSHOT_PIECE_ROWS: Final = 500
"""How many rows of state machine data are encoded in one step of a snapshot: about 0.5 ms of work.
"""
TRACE_LINES_MAX: Final = 64
"""How many recent events a state machine keeps in its debug trace, which is printed on a
failure.
"""

# --- node status ---
TRAFFIC_STEP_MS: Final = 5_000
TRAFFIC_SAMPLES_MAX: Final = 180
"""A node keeps 15 minutes of request statistics. Longer history is left to Prometheus."""

# --- storage ---
WAL_SEGMENT_BYTES: Final = 16 * MIB
"""The size of a WAL segment. Segments are preallocated, so fdatasync has no metadata to write."""
BACKUP_CACHE_FILE_BYTES: Final = 4 * MIB
"""A backup's cache file ends at this size, because a restore sends each file in one frame."""

# --- peer transport ---
FRAME_BYTES_MAX: Final = 16 * MIB
"""The size of one frame (a batch of messages) between nodes. A larger frame indicates a broken or
hostile peer.
"""
PEER_OUTBOX_BYTES_MAX: Final = 64 * MIB
"""The send buffer for one peer. When it is full, new messages are dropped; Raft retransmits them.
"""

# --- configuration ---
SETTING_FILE_POLL_S: Final = 2.0
"""How often a node checks its setting files, such as tokens and the cluster secret, for changes."""
CERTIFICATE_WARNING_DAYS: Final = 14
"""`dss status` and an alert report a certificate that expires within this time. Issuers usually
renew a 90-day certificate 30 days before its end, so the warning means that a renewal has failed.
"""
PLAINTEXT_CLIENT_MS: Final = 60_000
"""With TLS=allow, a node lists a client as using plaintext for this long after it disconnects."""
SETTING_FILE_BYTES_MAX: Final = 512 * KIB
"""The size of a file named by a `*_FILE` variable. The largest is the token list, which must
fit into a Kubernetes Secret. The limit also protects against a mistaken path to a log.
"""

# --- `dss up` ---
RESTART_DELAY_MS_MAX: Final = 30_000
"""The longest restart delay, so that a node returns within 30 s of its problem being fixed."""
STOP_GRACE_MS: Final = 10_000
"""The grace period between SIGTERM and SIGKILL. Leadership transfer and a final fsync take far less
time.
"""
READY_NOTICE_MS: Final = 20_000
"""After this long, `dss up` reports which nodes are not ready and why, and keeps waiting."""

# --- locks ---
EXPIRY_RETRY_MS: Final = 1_000
"""An expiry command is proposed again if it has not been applied within this time."""
WAITERS_SHOWN_MAX: Final = 100
"""How many waiters a lock's description lists, and how far its wait queue is searched to report a
waiter's position.
"""
RESULT_BYTES: Final = 128
"""The bytes accounted for a typical lock command result that is stored to deduplicate retries. This
is the size, rounded up, that the result of an acquire or a release has in a snapshot.
"""

# --- streams ---
REQUESTS_BYTES_MAX: Final = 48 * MIB
"""The total size of the pending requests of all clients of a cache or lock node. Above it, large
requests get 429. A value is in memory about three times until the backing store has it.
"""
SMALL_REQUEST_BYTES: Final = 8 * KIB
"""A request of up to this size is exempt from that limit, so that reads continue."""
SMALL_RESPONSE_BYTES: Final = 2 * KIB
"""A response of up to this size is never postponed. STREAM_IN_FLIGHT_MAX of them fit the outbox."""

# --- cache ---
CACHE_LEASE_MS_DEFAULT: Final = 1_000
"""A cache node grants a longer lease only after the lock nodes have recorded its length."""
CACHE_LEASE_MS_MAX: Final = 60_000
"""A takeover assumes this lease length for an absent cache node whose own length is unknown."""
CACHE_DISPLACED_MS: Final = 1_500
"""Within this time, a cache node notices in the store that an added node has taken slots."""
CACHE_WAITED_KEYS_MAX: Final = 65_536
"""The total number of keys in the `wait` requests on one cache node, and the number of watches that
a node keeps for the keys that it coordinates. Beyond it, the keys are polled.
"""
CACHE_NEAR_MS: Final = 300
"""How long a client may serve reads from its in-process (near) cache without renewing its lease. A
write waits at most this long for an unresponsive client.
"""
MEMORY_BATCH_OPS_MAX: Final = 512
"""Operations in one transaction or pipeline of the backing store. A larger batch would delay its
first operation too long.
"""
MEMORY_BATCH_BYTES_MAX: Final = MIB
"""About how many bytes of values a batch of the backing store writes, and how many it reads. They
are in memory at once, and heartbeats wait for their transfer.
"""
MEMORY_MIB_MIN: Final = 4
"""The smallest size of the cache's backing store. It fits the largest value, plus the records of
which cache node owns which keys.
"""
MEMORY_MIB_MAX: Final = 65_536
"""The largest size of a backing store. A larger setting was probably meant as bytes, not MiB."""
MEMORY_TIMEOUT_MS: Final = 2_000
"""How long a batch of backing store operations may stall. After that, the outcome of its writes
is unknown.
"""

# --- queues ---
SWEEP_ITEMS_MAX: Final = 1_000
"""How many messages one log entry purges, redrives or drops, so that it applies within a few
milliseconds.
"""
DUE_ITEMS_MAX: Final = 1_000
"""How many expired visibility timeouts, delays and TTLs one log entry processes. Below feature
level 4, those that are due in the same millisecond are processed together, even above this limit.
"""
DEAD_REASONS_MAX: Final = 200
"""How many groups of dead letters a summary lists. Each can have a reason of 1,024 characters."""
CONSUMERS_MAX: Final = 10_000
"""How many (connection, queue) pairs one node lists as consumers. Each uses memory, and a metrics
scrape visits them all. Further consumers work, but are not listed or counted.
"""

# --- a queue node's memory and disk ---
QUEUE_MEMORY_MIB_MIN: Final = 128
"""The smallest QUEUE_MEMORY_MIB: it leaves about 32 MiB for the index of the messages."""
QUEUE_MEMORY_MIB_MAX: Final = 1_048_576
"""The largest QUEUE_MEMORY_MIB. A larger setting was probably meant as bytes."""
NODE_BASE_BYTES: Final = 56 * MIB
"""The memory of an idle node: the interpreter, its modules and the empty partitions."""
SERVE_MEMORY_MIB: Final = 512
"""The memory budget of `dss serve`, unless an option or the container's limit sets another."""
SERVE_MEMORY_MIB_MIN: Final = 256
"""The smallest memory budget of `dss serve`. It leaves QUEUE_MEMORY_MIB_MIN for the queues."""
PAYLOAD_BUFFER_DIVISOR: Final = 2
"""A queue node keeps the payloads of new messages in memory, up to half of its memory for the Raft
log. Beyond that, it writes them to payload files.
"""
PAYLOAD_FILE_BYTES: Final = 8 * MIB
"""The size of a payload file. A file is built in memory, and is deleted or rewritten as a whole."""
NODE_SMALL_QUEUE_DIVISOR: Final = 128
NODE_OVERDRAFT_DIVISOR: Final = 16
"""A queue node at its memory capacity still accepts messages for small queues, until it is 1/16
over capacity. A queue counts as small if it takes at most 1/128 of the capacity. A large queue
normally leaves some memory free for small queues, but sends in flight and a slow snapshot can use
up that memory.
"""
DISK_RESERVE_DIVISOR: Final = 8
"""The reserve is at most this fraction of the volume, so that a small volume can hold messages."""

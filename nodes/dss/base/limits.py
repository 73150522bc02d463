"""Every limit of the system, each with its reason. No other module defines a maximum.

The name of a limit includes its unit. The docstrings of the limits that users can reach are
rendered into docs/reference/limits.md, so write those for users.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# --- requests (exceeding a limit returns 413 or 422, and the error states the limit) ---
NAME_BYTES_MAX: Final = 256
"""The length of a lock name, queue name or cache key. It is long enough for a path, yet short
enough for a node to hold millions of names in memory.
"""
BODY_BYTES_MAX: Final = 1 * MIB
"""A request body or queue message is held in memory as a whole while it is transferred. Put larger
data in an object store and send a reference to it.
"""
VALUE_BYTES_MAX: Final = 1 * MIB
"""A cached value must fit into one frame between nodes and one write to the backing store."""
LARGE_VALUE_BYTES_MAX: Final = 32 * MIB
"""Clients split data above 1 MiB into several cached values. A worker holds all its prefetched
tasks in memory, and they must fit into the backing store together with everything else.
"""
CHUNKED_VALUE_BYTES_MAX: Final = 64 * MIB
"""The largest value of the Django and Flask cache backends. While a value is being replaced, the
backing store holds it twice.
"""
BATCH_ITEMS_MAX: Final = 1_000
"""A batch is applied as one log entry, and other requests wait meanwhile. Split larger batches."""
SESSION_TTL_MS_MIN: Final = 100
SESSION_TTL_MS_MAX: Final = 24 * 3_600_000
"""The longest session TTL guarantees that a crashed client's locks are released within a day."""
SESSION_TTL_MS_DEFAULT: Final = 10_000
WAIT_MS_MAX: Final = 30_000
"""A long poll or lock wait must end before a proxy's usual 60 s timeout. To wait longer, send the
request again.
"""
STREAM_MESSAGE_BYTES_MAX: Final = 4 * MIB
"""A WebSocket message is buffered and decoded as a whole. Spread a larger batch of requests over
several messages.
"""
STREAM_IN_FLIGHT_MAX: Final = 4_096
"""Each pending request on a stream uses memory on the node. Further requests get 429 until earlier
ones complete.
"""
CONSOLE_REQUESTS_MAX: Final = 100
"""How many requests a node forwards for the web console at once. An open page has up to six."""
CONSOLE_READ_MS_MAX: Final = 3_000
"""How long a node waits for another node's response to a read of the web console. After that, the
console shows the node as unreachable.
"""

# --- connections ---
HEAD_MS_MAX: Final = 10_000
"""The node closes a connection that has not sent complete request headers within this time, so that
silent clients cannot use up its connections. For a connection's first request the time starts when
the connection opens; for later requests, at their first byte.
"""
BODY_IDLE_MS_MAX: Final = 30_000
"""The node responds with 408 if a request body stalls for this long. A slow upload may continue as
long as it makes progress.
"""
BODY_MS_MAX: Final = 600_000
"""The time allowed for uploading one request body. It is enough for the largest body at 2 KiB per
second.
"""
IDLE_CONNECTIONS_MAX: Final = 10_000
"""Each idle HTTP connection costs the node up to 14 KiB. At this limit, or when file descriptors
run short, the node closes the longest-idle connection to accept a new one.
"""
IDLE_TLS_CONNECTIONS_MAX: Final = 2_000
"""Applies instead if TLS is not off. A TLS connection costs the node 40 to 60 KiB."""
IDLE_TLS_BUFFER_BYTES_MAX: Final = 32 * MIB
"""A TLS connection keeps buffers of about twice the size of its largest read and response. When
these sizes add up to this limit, the node closes the longest-idle connection with large buffers.
"""
OPEN_FILES_RESERVED: Final = 128
"""A node reserves this many of its file descriptors (`ulimit -n`) for its log, snapshots and peers.
The rest are for HTTP clients; when none is free, new connections wait.
"""
PEER_HANDSHAKES_MAX: Final = 32
"""Limits the unauthenticated connections to a node's peer port. A handshake takes milliseconds, and
a cluster has fewer nodes than this.
"""

# --- Raft ---
ENTRY_BYTES_MAX: Final = 4 * MIB
"""Commands that are pending together are written as one log entry. A larger batch is split into
several entries.
"""
APPEND_BYTES_MAX: Final = 4 * MIB
"""The size of the entries in one append message. A larger message would delay heartbeats."""
DEFERRED_APPLY_BYTES_MAX: Final = 4 * KIB
"""A follower batches small committed entries up to this size before it applies them. A larger batch
would delay its response to the next append request.
"""
LAZY_BYTES_MAX: Final = 512 * KIB
"""The leader batches entries for followers that the quorum does not need. It sends a batch once it
reaches this size, even if LAZY_MS has not passed.
"""
NODE_HEARTBEAT_MS: Final = 500
"""How often a node sends its health to the peers of its role. Others get it half as often."""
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
PROCESS_SLOW_MS: Final = 100
"""A process whose recurring stalls are shorter than this keeps its leaderships. The scheduling
delays of a busy machine stay below it.
"""
NETWORK_SLOW_MS: Final = 20
"""A node whose round trip to a quorum is shorter than this keeps its leaderships. The zones of one
region stay below it.
"""
HANDOVER_RATIO: Final = 5
"""A disk, process or network is slow only if a quorum of peers is this many times as fast."""
PROBATION_MS_MIN: Final = 15_000
"""How long a node that has recovered from stalls or slow round trips gets no leadership back."""
PROBATION_MS_MAX: Final = 3_600_000
"""The limit to which relapses extend that time. A repaired node thus leads again within an hour."""
DISK_STALL_MS: Final = 1_000
"""A disk counts as stalled if a sync takes this long. A node cannot lead at that speed."""
DISK_RECOVERY_MS: Final = 3_000
"""A slow or stalled disk must be normal for this long, so that the verdict does not flap."""
DISK_EXIT_MS: Final = 30_000
"""A node with a stalled disk exits when a sync has taken this long. Its clients have left by then,
so waiting out a shorter stall costs less than a restart.
"""
LAZY_MS: Final = 10
"""How long the leader batches entries for a follower that the quorum does not need.

If a follower that the quorum does need is silent for this long, the leader sends to all followers
immediately. With many requests in flight, 5 ms gave half the benefit and 20 ms gave no more. With
one request at a time, a batch may span several such periods (core/raft/thrift.py).
"""
INFLIGHT_APPENDS_MAX: Final = 64
"""Unacknowledged append messages per follower: enough to cover a round trip at full throughput."""
INFLIGHT_BYTES_MAX: Final = 16 * MIB
"""Unacknowledged log entry bytes per follower. This is a quarter of the send buffer for one peer,
which all Raft groups share.
"""
APPLY_ENTRIES_MAX: Final = 4_096
"""Committed entries that may be queued for the state machine. The limit makes log replay after a
restart yield to the event loop.
"""
READS_PENDING_MAX: Final = 65_536
"""Reads that may wait for a ReadIndex round in one group. Further reads fail immediately."""
UNCOMMITTED_BYTES_MAX: Final = 64 * MIB
"""A leader holds writes in memory until a quorum has stored them. Above this size it rejects new
writes with 503 `overloaded`.
"""
APPLY_STEP_EFFORT: Final = 10_000
"""How many queue messages a state machine may lease or acknowledge before it yields to the event
loop.
"""
APPLY_STEP_BYTES: Final = 128 * KIB
"""How much payload a group applies before it yields to the event loop (at least one whole entry).

This is about 1,000 small messages. Yielding lets a node respond to its peers while it replays a
long log.
"""
LOG_TAIL_ENTRIES: Final = 1_000
LOG_TAIL_BYTES: Final = INFLIGHT_BYTES_MAX
"""How much log is retained after a snapshot, so that a slightly lagging follower can catch up
without a snapshot transfer.
"""
SNAPSHOT_CHUNK_BYTES: Final = 512 * KIB
"""The size of one chunk of a snapshot transfer: small enough not to delay heartbeats."""
SNAPSHOT_RETRY_BYTES: Final = 256
"""The size of a chunk that may be sent many times: a retry, or the end of a snapshot."""
SNAPSHOT_EVERY_ENTRIES: Final = 50_000
SNAPSHOT_EVERY_BYTES: Final = 32 * MIB
"""A group takes a snapshot when its log has grown by this much since the previous one."""
REPLAY_ENTRIES_MAX: Final = 20_000
"""A queue node takes snapshots once its partitions together have this many entries since their last
ones. After a restart, the node must replay those entries before it can serve.
"""
BACKOFF_MS_MAX: Final = 60_000
"""The longest time for which a member can be told not to start elections. The backoff must expire
even if the tool that requested it crashes.
"""
SNAPSHOT_ALIGN_ENTRIES: Final = 1_024
"""Snapshots are normally taken at log indexes that are multiples of this number.

All replicas then produce identical snapshots, so a new leader can resume a transfer that the
previous leader started. Each batch of applied entries stops at such an index.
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
SNAPSHOT_PIECE_BYTES: Final = 1 * MIB
"""A snapshot encoding step ends early once it contains this many bytes of message bodies."""
SNAPSHOT_INLINE_ROWS: Final = 2_000
"""A state machine with at most this many rows is snapshotted directly on the event loop. For so few
rows, that is faster than a snapshot in a thread, during which no entries can be applied.
"""
TRACE_LINES_MAX: Final = 64
"""How many recent events a state machine keeps in its debug trace, which is printed on a
failure.
"""

# --- node status ---
TRAFFIC_STEP_MS: Final = 5_000
TRAFFIC_SAMPLES_MAX: Final = 180
"""A node keeps 15 minutes of request statistics. Longer history is left to Prometheus."""
LEADERLESS_SHOWN_MAX: Final = 32
"""The leaderless Raft groups that a node's status names: all partitions of a default cluster."""
RAFT_EVENTS_MAX: Final = 256
PARTITION_EVENTS_MAX: Final = 32
"""For each Raft group, a node keeps this many changes of leader, and as many candidacies and votes.
A queue partition keeps fewer, because a node can host hundreds of partitions.
"""
RESTART_REASON_CHARS_MAX: Final = 512
"""The reason for a remediation restart is long enough for the diagnosis of a split vote."""

# --- storage ---
WAL_SEGMENT_BYTES: Final = 16 * MIB
"""The size of a WAL segment. Segments are preallocated, so fdatasync has no metadata to write."""
WAL_SPARES_MAX: Final = SNAPSHOT_EVERY_BYTES // WAL_SEGMENT_BYTES + 1
"""How many reclaimed WAL segments are kept for reuse: as many as one snapshot frees, plus one."""
SNAPSHOT_BLOCK_BYTES: Final = 64 * KIB
"""Each snapshot block has its own checksum, so a chunk can be verified without reading the whole
file.
"""
SNAPSHOT_BYTES_MAX: Final = 2 * 1024 * MIB
"""The size of a Raft group's snapshot is limited because it is built and restored in memory."""
CELERY_BINDINGS_MAX: Final = 10_000
"""The recorded bindings of one Celery namespace. A client reads them all to rebuild an exchange."""
BACKUP_READERS_MAX: Final = 2
"""Each running backup holds a copy of one group's state in the node's memory. Further backups are
told to retry later.
"""
BACKUP_IDLE_MS_MAX: Final = 60_000
"""A backup is aborted if a node, the backup client or the S3 server transfers no data for this
long.
"""
BACKUP_HOLDS_MAX: Final = 16
"""The number of backups for which a node keeps the payload files of one partition. This bounds the
memory for abandoned backups. Beyond it, the backup that has been idle longest loses its hold.
"""
BACKUP_CACHE_FILE_BYTES: Final = 4 * MIB
"""A backup's cache file ends at this size, because a restore sends each file in one frame."""
BACKUP_CACHE_READS_MAX: Final = 16
"""How many values a cache node reads at once for a backup. Each can have VALUE_BYTES_MAX."""
BACKUPS_KEPT_MAX: Final = 10_000
"""The number of retained backups is limited because the manifest of each one is read whenever old
backups are deleted.
"""

# --- peer transport ---
FRAME_BYTES_MAX: Final = 16 * MIB
"""The size of one frame (a batch of messages) between nodes. A larger frame indicates a broken or
hostile peer.
"""
PEER_OUTBOX_BYTES_MAX: Final = 64 * MIB
"""The send buffer for one peer. When it is full, new messages are dropped; Raft retransmits them.
"""
PEER_WINDOW_BYTES_MIN: Final = 16 * KIB
"""The bytes that may always be in flight to a peer. They delay a heartbeat by 0.13 s at 1 Mbit/s.
"""
PEER_WINDOW_BYTES_MAX: Final = 32 * MIB
"""The most bytes in flight to a peer, which is more than one Raft group sends."""
PEER_STREAMS_MAX: Final = 4_096
"""A link has one stream per Raft group, and two more. Far more indicate a broken peer."""
PEER_TRANSFER_MS_MAX: Final = 120_000
"""How long a slow link may prolong the timeout of a request to a peer. The bytes that keep moving
may belong to other requests.
"""
PEER_CALLS_MAX: Final = 65_536
"""How many calls to other nodes may await a response at the same time."""
FORWARD_HOPS_MAX: Final = 2
"""How often a request may be forwarded. This ends the loop when two nodes each believe that the
other is the leader.
"""

# --- state machines ---
LOCKS_MAX: Final = 1_000_000
"""The number of held locks is limited because each is kept in the memory of every lock node, and in
each snapshot.
"""
SESSIONS_MAX: Final = 100_000
"""Every session is kept in the memory of every lock node. Use one session per process, not one per
lock.
"""
WAITERS_PER_LOCK_MAX: Final = 10_000
"""Prevents one contended lock from using up the cluster's capacity for waiters."""
SEMAPHORE_PERMITS_MAX: Final = 10_000
"""The permits of a semaphore are limited because every lock node tracks each holder
individually.
"""
LIST_ITEMS_MAX: Final = 1_000
LIST_STEP_NAMES: Final = 1_000
"""How many names a list request scans before it yields to the event loop: about 0.3 ms of work."""
LIST_STEP_ITEMS: Final = 100
"""How many items a list request renders before it yields to the event loop."""
QUEUES_MAX: Final = 1_000
"""The number of queues is limited because every partition stores the settings of every queue."""
PARTITIONS_MAX: Final = 256
"""The number of partitions is limited because each is a Raft group on three nodes, with its own
heartbeats.
"""
NODES_PER_ROLE_MAX: Final = 9
"""The number of nodes of each kind. Every Raft write waits for a majority of the voters, so
a larger group is slower for little gain in safety.
"""

# --- configuration ---
PEER_LIST_CHARS_MAX: Final = 64 * KIB
"""The length of a peer list. Nine entries need about 1 KiB, so a longer list is a mistake, and it
approaches the kernel's limit for an environment variable.
"""
AUTH_TOKENS_MAX: Final = 1_000
"""The number of API tokens. With typical scopes, so many fill a setting's file."""
SCOPE_PREFIXES_MAX: Final = 32
"""The number of name prefixes in a token's `allow`. Each request is compared with all of them."""
AUDIT_WINDOW_S: Final = 60.0
AUDIT_LINES_MAX: Final = 100
"""The audit lines per minute that one token can cause with denials, or with one frequent kind of
deletion. A flood would otherwise fill the disk and slow down the node.
"""
AUDIT_NAMES_MAX: Final = 10
"""The keys or ids that one audit line lists. A batch can have a thousand."""
AUDIT_TEXT_CHARS_MAX: Final = 512
"""The length of a text in an audit line. A denial's reason can quote the client's request."""
SETTING_FILE_POLL_S: Final = 2.0
"""How often a node checks its setting files, such as tokens and the cluster secret, for changes."""
PEM_FILE_BYTES_MAX: Final = MIB
"""The size of a certificate, key or CA file. A system's bundle of public CAs has about 250 KiB."""
CERTIFICATE_VERDICTS_MAX: Final = 2_048
"""The validation results that a process caches. The operator needs four for each cluster with the
user's own certificates, and twelve while that cluster changes its CA.
"""
CERTIFICATE_VERDICT_CHARS_MAX: Final = 1_000
"""The length of such a result, which can quote the subject of every certificate in a chain."""
SECRET_OVERLAP_S: Final = 600.0
"""How long a node accepts the previous cluster secret at most, while it waits for all other nodes
to load the new one. Kubernetes takes a minute or two to update a mounted Secret.
"""
CERTIFICATE_WARNING_DAYS: Final = 14
"""`dss status` and an alert report a certificate that expires within this time. Issuers usually
renew a 90-day certificate 30 days before its end, so the warning means that a renewal has failed.
"""
PLAINTEXT_CLIENT_MS: Final = 60_000
"""With TLS=allow, a node lists a client as using plaintext for this long after it disconnects."""
PLAINTEXT_CLIENTS_MAX: Final = 100
"""How many plaintext clients a node remembers and lists."""
SETTING_FILE_BYTES_MAX: Final = 512 * KIB
"""The size of a file named by a `*_FILE` variable. The largest is the token list, which must
fit into a Kubernetes Secret. The limit also protects against a mistaken path to a log.
"""
ENV_FILE_BYTES_MAX: Final = 1 * MIB
"""The size of a Docker Compose `.env` file."""

# --- `dss up` ---
RESTART_DELAY_MS_MIN: Final = 500
"""The delay before `dss up` restarts a crashed node. It doubles with each consecutive crash."""
RESTART_DELAY_MS_MAX: Final = 30_000
"""The longest restart delay, so that a node returns within 30 s of its problem being fixed."""
RESTART_STEADY_MS: Final = 30_000
"""A node that has run for this long counts as healthy, and its restart backoff is reset."""
STOP_GRACE_MS: Final = 10_000
"""The grace period between SIGTERM and SIGKILL. Leadership transfer and a final fsync take far less
time.
"""
LOCAL_LOG_BYTES_MAX: Final = 16 * MIB
"""The size above which `dss up` rotates a log file to `NAME.1`, replacing the previous one."""
READY_NOTICE_MS: Final = 20_000
"""After this long, `dss up` reports which nodes are not ready and why, and keeps waiting."""

# --- locks ---
TOKEN_MAX: Final = 2**53 - 1
"""Fencing tokens stay within the integers that a JSON number (an IEEE double) represents exactly.
"""
TOKEN_FLOOR_MAX: Final = 2**52
"""The highest value at which a restored cluster may start its fencing tokens. After a restore,
tokens start at the current Unix time in microseconds, which reaches this limit in the year 2112.
Half of the token range then remains.
"""
LABEL_CHARS_MAX: Final = 128
"""Session ids, session names and owners are labels for identification, not a place to store data.
"""
LIST_ITEMS_DEFAULT: Final = 100
"""A list request without `limit` returns about two screens of items."""
SESSION_HOLDS_MAX: Final = 10_000
"""How many locks one session may hold and, separately, wait for. When a session ends, all its locks
and waits are released in one step, which must stay short.
"""
WAITERS_MAX: Final = 100_000
"""The number of waiting lock requests in the cluster. Each uses about 0.5 KiB on every lock
node.
"""
EXPIRY_BATCH_MAX: Final = 500
"""How many sessions and waits one log entry may expire, so that it applies within milliseconds."""
EXPIRY_RETRY_MS: Final = 1_000
"""An expiry command is proposed again if it has not been applied within this time."""
CHECKPOINT_EVERY_MS: Final = 2_000
"""How often the leader of a quiet Raft group logs the time while a timer is pending. A leader
change loses at most one and a half of these intervals.
"""
SESSION_GRACE_MS: Final = 4_000
"""After a leader change, a client has at least this long, or its TTL if that is shorter, to renew
its session with the new leader. The value is a replicated rule of feature level 5.
"""
WAIT_EDGES_MAX: Final = 1_000
WAIT_EDGES_STEPS_MAX: Final = 10_000
"""The wait-for graph that a node reports has at most 1,000 edges. Building it visits at most 10,000
waits, because it runs without yielding to the event loop.
"""
WAITERS_SHOWN_MAX: Final = 100
"""How many waiters a lock's description lists, and how far its wait queue is searched to report a
waiter's position.
"""
SESSION_REVOKED_MAX: Final = 16
"""How many of a session's force-released locks its keepalives report. They are replicated state,
and every keepalive's response repeats them.
"""
PRIORITY_MAX: Final = 9
"""The highest priority of a lock request. Each priority level counts as one second already spent
waiting. A request can therefore overtake only waiters that arrived up to nine seconds earlier, so
low priorities cannot starve.
"""
PRIORITY_STEP_MS: Final = 1_000
"""Each priority level queues a waiter as if it had arrived this much earlier."""
LOCKS_PER_ACQUIRE_MAX: Final = 100
"""The number of locks in one request. The request acquires all of them or none, and takes a
position in the wait queue of each.
"""
DEADLOCK_EDGES_MAX: Final = 10_000
"""Deadlock detection examines at most this many edges of the wait-for graph per wait, which takes
about 10 ms. A larger deadlock is resolved by the waiters' timeouts.
"""
DEADLOCK_EDGES_ENTRY_MAX: Final = 50_000
"""How many edges of the wait-for graph deadlock detection examines for all lock waits in one log
entry, so that one client cannot stall the others. Waits beyond the limit are checked for deadlock
when their clients retry.
"""
SAVED_POSITIONS_MAX: Final = 64
"""How many wait queue positions are saved per session. When a lock wait is aborted by a deadlock or
a node shutdown, its position is saved for the client's retry. At this limit the session's oldest
saved position is dropped.
"""
SAVED_POSITION_TTL_MS: Final = 30_000
"""A client whose lock wait was aborted must retry within this time to keep its position in the wait
queue. The time is long enough for the client to wait for another lock first. A later retry would
unfairly overtake newer waiters.
"""
WAITER_BYTES: Final = 512
"""The bytes accounted for one waiter or saved queue position, excluding its strings."""
WAITER_ITEM_BYTES: Final = 128
"""The bytes accounted for each lock that a waiter requests, excluding the lock's name."""
WAITS_BYTES_MAX: Final = 128 * MIB
"""The memory for all lock waiters and their saved wait queue positions. Above this size, new waits
get 429. The size allows for the maximum number of waiters, if each one's lock name and owner total
600 bytes. One request for many locks with long names can take 40 KiB.
"""
HOLDS_MAX: Final = 2 * LOCKS_MAX
"""The number of lock holders in the cluster. It is twice the limit on locks, because shared locks
and semaphores have several holders each.
"""
WAITER_REQUESTS_MAX: Final = 8
"""How many retries of one waiting lock request may be open at once, across all nodes. A retry is a
request with the same sequence number or idempotency key. All open retries receive the same result.
At this limit, the oldest retry gets an error saying that it was superseded.
"""
CONFIRM_MS_MAX: Final = 30_000
"""The longest `confirm_ms`, the time that a client has to confirm a granted lock. A grant that is
never confirmed blocks the other waiters for that long.
"""
SEQUENCE_WINDOW: Final = 1_024
"""How many lock command results one session may leave unacknowledged. When a client numbers its
commands, the lock nodes store each result until the client acknowledges it, to deduplicate retries.
"""
RESULT_BYTES: Final = 128
"""The bytes accounted for a typical lock command result that is stored to deduplicate retries. This
is the size, rounded up, that the result of an acquire or a release has in a snapshot.
"""
RESULT_ITEM_BYTES: Final = 48
"""The bytes accounted for each item, excluding its strings, when a result with several items (such
as a grant of several locks) is stored to deduplicate retries.
"""
SESSION_RESULTS_BYTES_MAX: Final = 1 * MIB
"""The total size of one session's unacknowledged lock command results, which are stored to
deduplicate retries. It allows for the maximum number of typical results, or for 30 results that
each grant 100 locks with the longest names.
"""
RESULTS_BYTES_MAX: Final = 128 * MIB
"""The total size of the lock command results that all sessions store to deduplicate retries. It
allows for ten typical results per session at the maximum number of sessions. It is a sixteenth of
the snapshot size limit.
"""
IDEMPOTENCY_KEYS_BYTES_MAX: Final = 128 * MIB
"""The memory for all idempotency keys and their stored results. It fits the maximum number of keys
at 1 KiB each. Above it, requests with a new key get 429.
"""
IDEMPOTENCY_KEYS_MAX: Final = 100_000
"""Each idempotency key uses about 0.5 KiB on every lock node. At this limit, requests with a new
key get 429.
"""
IDEMPOTENCY_KEEP_MS: Final = 600_000
"""An `Idempotency-Key` is remembered for longer than any reasonable client keeps retrying."""
HISTORY_PER_LOCK_MAX: Final = 20
"""A lock's history shows only its most recent holders."""
HISTORY_MAX: Final = 10_000
"""The number of history records across all locks. It is limited because they are part of every
snapshot.
"""
EVENTS_MAX: Final = 10_000
"""Each node buffers recent lock events (about 2 MB), so that a subscriber can resume after a
reconnect.
"""
STREAM_WATCHES_MAX: Final = 10_000
"""One WebSocket stream notifies its client of lost locks for at most this many sessions, and a node
for 100,000. Further sessions learn of their expiry or a force-release from their next keepalive.
"""
EVENT_STREAMS_MAX: Final = 1_000
"""The number of lock event subscriptions on a node (`locks:events`, or `events` on a stream). Each
one is checked after every change to a lock.
"""
STREAM_EVENTS_MAX: Final = 16
"""The number of lock event subscriptions on one WebSocket stream. Each selects locks by prefix, so
a few are enough.
"""
STREAM_EVENTS_UNREAD_BYTES: Final = 1 * MIB
"""Event delivery to a stream pauses while the client has more than this many bytes unread.

The events stay in the node's event buffer meanwhile. This is a sixteenth of
STREAM_OUTBOX_BYTES_MAX, so a client that is catching up is not disconnected.
"""
EVENTS_COMMENT_S: Final = 10.0
"""How often an idle server-sent event stream gets a keepalive comment. Some proxies close
connections that are idle for 15 s.
"""
WAITS_LEADERLESS_MS: Final = 5_000
"""How long a waiting request, such as a lock acquire, stays open while its Raft group has no
leader.

The wait is replicated, so the next leader can complete it. This is longer than an election and
shorter than a client's timeout.
"""
RECONNECT_GRACE_MS: Final = 2_000
"""A client that disconnects while waiting for a lock keeps its queue position for this long."""

# --- streams ---
STREAM_OUTBOX_BYTES_MAX: Final = 16 * MIB
"""A stream client that leaves more than this unread is disconnected, so that a slow reader cannot
exhaust the node's memory.
"""
STREAM_IN_FLIGHT_BYTES_MAX: Final = 64 * MIB
"""The total size of the pending requests on one WebSocket stream. Above it, further requests get
429. The limit equals the amount of uncommitted data that a Raft leader accepts. A client with small
messages never gets near it.
"""
REQUESTS_BYTES_MAX: Final = 48 * MIB
"""The total size of the pending requests of all clients of a cache or lock node. Above it, large
requests get 429. A value is in memory about three times until the backing store has it.
"""
SMALL_REQUEST_BYTES: Final = 8 * KIB
"""A request of up to this size is exempt from that limit, so that reads continue."""
SMALL_RESPONSE_BYTES: Final = 2 * KIB
"""A response of up to this size is never postponed. STREAM_IN_FLIGHT_MAX of them fit the outbox."""
UNREAD_BYTES_MAX: Final = 2 * MIB
"""A stream's further requests wait while its client has more than this to read."""
STALLED_TRANSFER_MS: Final = 3_000
"""A node whose memory for uploads or responses is full closes the connections that hold some of it
and have made no progress for this long.
"""
SHED_WAIT_MS: Final = 100
"""Under sustained overload, a request that has waited this long to start gets 429."""
ADMISSION_WAIT_MS_MAX: Final = 30_000
"""During a burst, a request may wait this long to start before it gets 429."""
STREAM_HEARTBEAT_S: Final = 10.0
"""The WebSocket ping interval. Pings detect clients that vanished without closing the connection,
and stop proxies from closing an idle stream, which some do after 15 s.
"""
STREAM_CLOSE_S: Final = 2.0
"""How long a closing stream waits for the client's half of the closing handshake."""

# --- cache ---
CACHE_TTL_MS_MAX: Final = 366 * 24 * 3_600_000
"""The longest TTL is one leap year. For a value that never expires, omit `ttl_ms`."""
CACHE_TTL_MS_MIN: Final = 100
"""The shortest TTL of a cached value. A node may serve its copy of a value for the length of a
lease, so a shorter TTL could not be enforced.
"""
CACHE_LOAD_MS_MIN: Final = 100
CACHE_LOAD_MS_MAX: Final = 600_000
"""The longest time that one client may take to load a missing cache value, while other readers of
the key wait for it. Work that takes more than ten minutes belongs in a queue.
"""
CACHE_TAGS_MAX: Final = 8
"""The number of tags on one cached value. Each tag is looked up every time the value is read."""
CACHE_TAG_BYTES_MAX: Final = 200
"""A tag is stored as a cache key with a reserved prefix, and must fit the limit for keys."""
CACHE_TAG_MS: Final = 30 * 24 * 3_600_000
"""A cache tag expires this long after its first use or its latest invalidation. Values with the tag
expire with it.
"""
CACHE_LEASE_MS_DEFAULT: Final = 1_000
"""A cache node grants a longer lease only after the lock nodes have recorded its length."""
CACHE_LEASE_MS_MAX: Final = 60_000
"""A takeover assumes this lease length for an absent cache node whose own length is unknown."""
CACHE_DISPLACED_MS: Final = 1_500
"""Within this time, a cache node notices in the store that an added node has taken slots."""
CACHE_REQUEST_MS: Final = 5_000
"""A request to a cache key's home node (the node that coordinates the key) times out after this
long. That leaves ample time to wait for another node's lease to expire and for one fsync.
"""
CACHE_HAND_OVER_MS: Final = 2_000
"""In a graceful shutdown, a cache node has this long to pass its keys to a successor node. Requests
for those keys wait up to this long to learn which node is the successor. The time is enough for
existing leases to expire and for the successor to take ownership.
"""
CACHE_LINE_QUEUE_MAX: Final = 1_024
"""The number of requests for one cache key that may be queued on a node. When that queue is full,
requests get 429.
"""
CACHE_COMBINED_MAX: Final = 1_024
"""How many reads or writes of one key a node coalesces into one request. This bounds the work
caused by one response.
"""
CACHE_PENDING_MAX: Final = 16_384
"""The number of requests on a cache node that may wait for the nodes that coordinate their keys.
Each uses memory, so further requests get 429.
"""
CACHE_LOAD_LEASES_MAX: Final = 16_384
"""How many load leases a cache node tracks. A load lease lets one client load a missing value while
other clients wait. Above the limit, clients still load missing values, but those values are not
cached.
"""
CACHE_LOAD_WAITERS_MAX: Final = 65_536
"""A cache node lets this many reads in total wait for values that other clients are loading.
Further readers load the value themselves.
"""
CACHE_LOAD_KEY_WAITERS_MAX: Final = 16_384
"""This many reads can wait for one value that is being loaded. Further readers load the value
themselves.
"""
CACHE_WATCHES_MAX: Final = 16_384
"""The number of distinct keys that the clients of one cache node may wait for. Each needs a task on
the node. Further requests get 429, and the SDK polls instead.
"""
CACHE_WAITED_KEYS_MAX: Final = 65_536
"""The total number of keys in the `wait` requests on one cache node, and the number of watches that
a node keeps for the keys that it coordinates. Beyond it, the keys are polled.
"""
CACHE_WATCH_MS: Final = 10_000
"""A node renews its watch on a key this often. That bounds how long a watch outlives its clients,
and the delay if a notification is lost.
"""
CACHE_WAIT_READS_MAX: Final = 64
"""The most reads of waited keys in flight. Thousands of watches can start or end together, and
other requests would otherwise queue for seconds behind their reads.
"""
CACHE_OUTCOMES_MAX: Final = 65_536
"""How many outcomes of `incr` and `add` a cache node remembers, to deduplicate retries. Each takes
about 400 bytes. A retry whose outcome was dropped gets an error, and is not executed again.
"""
CACHE_WRITE_LOG_MAX: Final = 32
"""How many outcomes of `incr` and `add` are stored with a value, to deduplicate retries after a
failover. Each adds about 45 bytes to every write of the value.
"""
CACHE_ID_RETENTION_MS: Final = 20_000
"""How long the outcome of an `incr` or `add` is kept at most. The SDK retries for less time."""
CACHE_ID_AHEAD_MS: Final = 1_000
"""A cache node refuses a request id whose time is further ahead of the node's clock."""
CACHE_ID_MARGIN_MS: Final = 2_000
"""An id that a key's previous home has executed can be this much newer than the takeover. The
margin allows for CACHE_ID_AHEAD_MS, and for one second between the clocks of cache nodes.
"""
CACHE_DIRECTORY_LINES_MAX: Final = 1_000_000
"""The number of keys for which a cache node, as their coordinator, tracks which nodes hold a copy.
Further keys can still be read and written, but no node keeps a copy of them.
"""
CACHE_LINE_OVERHEAD_BYTES: Final = 850
"""The bytes counted against a node's cache capacity for each cached value, besides its key and
data.

The measured overhead is 350 bytes on the caching node, plus 500 bytes on the key's home node, which
tracks who has a copy. Every node is the home node for an equal share of the keys. Each node
therefore counts the sum of both amounts for every value that it caches.
"""
CACHE_CAST_BYTES_MAX: Final = 4 * MIB
"""The size of the coherence messages in one peer frame. Larger batches are split, so that they do
not delay lease renewals.
"""
CACHE_NEAR_MS: Final = 300
"""How long a client may serve reads from its in-process (near) cache without renewing its lease. A
write waits at most this long for an unresponsive client.
"""
CACHE_NEAR_COOLDOWN_MS: Final = 2_000
"""After a write invalidates a key in the clients' in-process (near) caches, no client may cache the
key for this long, because it is likely to be written again.
"""
CACHE_NEAR_COOLDOWN_KEYS_MAX: Final = 10_000
"""How many recently written keys a node tracks, in order to keep them out of the clients'
in-process (near) caches for a while.
"""
CACHE_NEAR_KEYS_MAX: Final = 1_000
"""The number of keys in one message between a client's in-process (near) cache and its node."""
SQLITE_RESERVE_FACTOR: Final = 2
"""A SQLite backing store refuses values while the free disk space is less than this multiple of a
queue node's reserve. Deletes then still work, and so do the queues on the same disk.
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
MEMORY_EVICTED_MAX: Final = 16_384
"""How many values SQLite evicts in one transaction. All other nodes wait for the database lock
meanwhile.
"""
MEMORY_JOURNAL_SLOT_BYTES: Final = 16 * KIB
"""The memory in which a cache node remembers the latest written keys of one hash slot: about 100
keys, and 16 MiB for all slots. If the store loses more writes, the whole slot is discarded.
"""
MEMORY_MESSAGES_PERCENT: Final = 75
"""A Redis that does not evict accepts large Celery messages only up to this share of its limit.
Workers need the rest for results, or they could not finish the tasks that have filled the store.
"""
MEMORY_CONTROL_RESERVE_BYTES: Final = 8 * MIB
"""How far control state may take Redis beyond its `maxmemory`. It fits thousands of revocations
and bindings, and stays well within the headroom that Redis needs anyway.
"""
MEMORY_TIMEOUT_MS: Final = 2_000
"""How long a batch of backing store operations may stall. After that, the outcome of its writes
is unknown.
"""

# --- queues ---
VISIBILITY_MS_MAX: Final = 12 * 3_600_000
"""The longest visibility timeout is the same as in SQS. A longer job must extend its lease."""
VISIBILITY_MS_DEFAULT: Final = 30_000
"""The default visibility timeout is the same as in SQS: long enough for a short job, and short
enough for prompt redelivery after a crash.
"""
QUEUE_DELIVERIES_MAX: Final = 1_000
"""A message that fails more often than this is a poison message, and should become a dead letter.
"""
LOST_LEASES_MAX: Final = 20
"""How many provisional leases of a message may expire without using an attempt. Further ones count,
so that a message that no consumer can start, such as a damaged one, becomes a dead letter.
"""
INTERRUPTIONS_MAX: Final = 5
"""After this many interrupted attempts in a row, a release of an interrupted message uses an
attempt. A task that shares its process with one that keeps timing out would otherwise never end.
"""
WORKER_PROCESSES_MAX: Final = 256
"""The number of processes of one `Worker`. Each uses three of the parent's file descriptors, of
which there are usually 1,024.
"""
WORKER_QUEUES_MAX: Final = 64
"""The number of queues of one `Worker`. Each process keeps a receive open for each of them."""
QUEUE_LENGTH_MAX: Final = 10_000_000
"""The largest `max_length` or `max_dead_letters` of a queue, and their default. With this value,
only the queue nodes' memory and disk space limit the queue.
"""
PARTITION_MESSAGES_MAX: Final = 500_000
"""The number of messages in one partition, across all queues, below feature level 4. From that
level on, the nodes' memory and disk space are the limit instead.
"""
PARTITION_BYTES_MAX: Final = 128 * MIB
"""Below feature level 4, message bodies are held in memory and in the partition's snapshot, and
sends fail with `queue_full` above this size. From that level on, this limit does not apply.
"""
QUEUE_BYTES_MAX: Final = 2**53 - 1
"""The largest `max_bytes` of a queue: the largest integer that a JSON number represents exactly."""
RECEIVE_BYTES_MAX: Final = 8 * MIB
"""The response to a receive, including headers and keys, must fit into one frame between nodes."""
DELAY_MS_MAX: Final = 366 * 24 * 3_600_000
"""A message's delay and TTL, and a queue's expiry, can be at most one leap year."""
MESSAGE_PRIORITY_MAX: Final = 9
"""Messages have ten priority levels, as is usual with Celery and RabbitMQ."""
REASON_CHARS_MAX: Final = 1_024
"""A failure reason is long enough for an exception's message. It is stored with the dead letter."""
TRACEBACK_CHARS_MAX: Final = 4_096
"""The traceback of a failed attempt keeps about its last 25 frames. Queue nodes hold each distinct
traceback in memory.
"""
QUEUE_RESTORES_MAX: Final = 16
"""How many restores from different backups a queue remembers, so that they can be resumed. The
value is a replicated rule of feature level 6.
"""
RESTORE_BODY_BYTES_MAX: Final = BODY_BYTES_MAX + 512 * KIB
"""A request of `dss queue restore` must fit the largest message, with its headers and failure."""
RETRY_FAILURES_MAX: Final = 5_000
"""How many distinct failures the waiting messages of a queue keep in one partition. Further retries
keep no reason, so that a failing backlog cannot use up the memory for sends. The value is a
replicated rule of feature level 5.
"""
TASK_TEXT_CHARS_MAX: Final = 1_024
"""A listing shows and searches this much of a task's name, id, `args` and `kwargs`. Celery cuts its
own description of the arguments at the same length.
"""
TASK_DECODE_BYTES_MAX: Final = 64 * KIB
"""A listing decompresses or parses this much of a task's arguments, which takes about 1 ms."""
SEARCH_MESSAGES_MAX: Final = 10_000
"""How many messages a node reads for one search request, before it returns a cursor."""
SEARCH_BYTES_MAX: Final = 32 * MIB
"""How many bytes of messages a node reads for one search request, because they may be on disk."""
SEARCH_CHARS_MAX: Final = 256
"""A search text is long enough for a task's name or id."""
DEDUP_ID_CHARS_MAX: Final = 128
"""A `dedup_id` is long enough for a UUID or a hash, plus a prefix."""
DEDUP_WINDOW_MS_MIN: Final = 1_000
DEDUP_WINDOW_MS_MAX: Final = 24 * 3_600_000
"""Deduplication is meant for retries, and a producer does not keep retrying for more than a day."""
DEDUP_WINDOW_MS_DEFAULT: Final = 300_000
"""The default deduplication window is the same as in SQS, and longer than any reasonable client
keeps retrying.
"""
DEDUP_IDS_MAX: Final = 100_000
"""Below feature level 4, a partition remembers this many `dedup_id`s, which take about 25 MB, and
sends with a further id fail with `dedup_full`. From that level on, the nodes' memory is the limit.
"""
DEDUP_SWEEP_MS_MAX: Final = 60_000
"""An expired `dedup_id` stays in memory for at most this long."""
QUEUE_EXPIRES_MS_MIN: Final = 60_000
"""The shortest idle time after which a queue may be set to expire. A queue that is in use must not
expire during a node restart or a long poll.
"""
COMPACT_BATCH_ITEMS_MIN: Final = 8
"""The fewest messages that are sent as one batch, and the fewest receipts that are acknowledged as
ranges. Fewer are cheaper to encode individually.
"""
SWEEP_WAIT_MS: Final = 600_000
"""How long the CLI, and the SDK over HTTP, wait for a purge, redrive or drop of a whole queue."""
SWEEP_ITEMS_MAX: Final = 1_000
"""How many messages one log entry purges, redrives or drops, so that it applies within a few
milliseconds.
"""
HEADERS_MAX: Final = 32
"""Message headers are meant for metadata, such as trace ids and types. Data belongs in the body."""
DEAD_LETTER_HEADERS_ADDED: Final = 4
"""How many headers are added to a message when it moves to a `dead_letter_queue`."""
HEADER_CHARS_MAX: Final = 1_024
"""Header names and values are metadata. They are stored and delivered with every message."""
FAIR_INDEX_ROWS_MAX: Final = 2_000
"""How many messages one log entry adds to the keys of queues that have just become fair."""
PAUSE_MS_MAX: Final = 86_400_000
"""The longest timed pause of a queue or a key. It covers a daily quota."""
KEY_OVERRIDES_MAX: Final = 1_000
"""How many keys of a queue can be paused or have their own limits, so that one response lists all.
"""
KEY_PAUSES_MAX: Final = 10_000
"""How many further keys of a queue can have a timed pause. Each takes memory until it ends."""
REFUNDABLE_LEASES_MAX: Final = 4_000
"""How many of a queue's newest leases can refund their tokens. A receive is never refused, so the
memory for this must be bounded.
"""
FLOW_LIMIT_MAX: Final = 1_000_000
"""The highest concurrency limit, and the highest count and burst of a rate. One partition delivers
far fewer messages per second.
"""
RATE_PERIOD_MS_MAX: Final = 31 * 24 * 3_600_000
"""A rate can express a monthly quota. Snapshots store buckets in this unit, so it is fixed."""
RATE_BURST_MS_DEFAULT: Final = 100
"""A bucket holds the tokens of this long by default, so that none is lost during a log write."""
BUSIEST_KEYS_MAX: Final = 100
"""How many keys of a fair queue are listed. Each needs a payload read, because keys are hashed."""
DUE_ITEMS_MAX: Final = 1_000
"""How many expired visibility timeouts, delays and TTLs one log entry processes. Below feature
level 4, those that are due in the same millisecond are processed together, even above this limit.
"""
DUE_TIMES_MAX: Final = 100
"""From feature level 4, how many different deadlines one log entry processes. Each needs a search
of the index, and so costs more than a further message with the same deadline.
"""
LONG_POLLS_MAX: Final = 10_000
"""The number of long polls waiting on one node. Each uses memory, so further receives get 429. A
node also notifies other nodes' long polls of new messages, for at most this many queues.
"""
DEAD_REASONS_MAX: Final = 200
"""How many groups of dead letters a summary lists. Each can have a reason of 1,024 characters."""
HEARTBEAT_ITEMS_MAX: Final = 250
"""How many running tasks, prefetched messages and task names a worker's heartbeat lists."""
KNOWN_TASKS_MAX: Final = 2_000
"""How many of a worker's tasks its heartbeat identifies. A node keeps four bytes for each."""
HEARTBEAT_CHARS_MAX: Final = 200
"""The length of a name, id or reason in a heartbeat, so that the largest one fits in a request."""
HEARTBEATS_BYTES_MAX: Final = 4 * MIB
"""The running and prefetched tasks that one node keeps, which is about 30,000. Beyond that, it
lists workers without their tasks.
"""
RECENT_TASKS_MAX: Final = 10
"""How many successful attempts of a queue are listed, and how many others. It is not a history."""
TASK_TOTALS_MAX: Final = 5_000
"""How many (queue, task name) pairs one node counts. It forgets the least recently used."""
CONSUMERS_MAX: Final = 10_000
"""How many (connection, queue) pairs one node lists as consumers. Each uses memory, and a metrics
scrape visits them all. Further consumers work, but are not listed or counted.
"""
CLIENT_NAME_CHARS_MAX: Final = 128
"""A client's name in the list of consumers is cut to this length, which fits a pod's name."""
QUEUE_HISTORY_ROWS_MAX: Final = 50_000
"""How many earlier counts of a queue in a partition one node keeps for the console's charts, which
is about 10 MB. A node on which more of them change keeps less than 15 minutes.
"""
RECEIVE_PARTITIONS_MAX: Final = 8
"""How many partitions one receive takes messages from. With one message of the largest size from
each, the response still fits RECEIVE_BYTES_MAX.
"""
FORWARDED_READ_RETRY_MS: Final = 25
"""The delay before a read that found no leader is retried: a fraction of an election timeout."""

# --- a queue node's memory and disk ---
QUEUE_MEMORY_MIB_MIN: Final = 128
"""The smallest QUEUE_MEMORY_MIB: it leaves about 32 MiB for the index of the messages."""
QUEUE_MEMORY_MIB_MAX: Final = 1_048_576
"""The largest QUEUE_MEMORY_MIB. A larger setting was probably meant as bytes."""
CONNECTION_BYTES: Final = 24 * KIB
TLS_CONNECTION_BYTES: Final = 64 * KIB
"""The memory that a node accounts for an open connection of a client."""
NODE_BASE_BYTES: Final = 56 * MIB
"""The memory of an idle node: the interpreter, its modules and the empty partitions."""
SERVE_MEMORY_MIB: Final = 512
"""The memory budget of `dss serve`, unless an option or the container's limit sets another."""
SERVE_MEMORY_MIB_MIN: Final = 256
"""The smallest memory budget of `dss serve`. It leaves QUEUE_MEMORY_MIB_MIN for the queues."""
SERVE_SHARE_DIVISOR: Final = 8
"""In `dss serve`, the locks and the cached values each get 1/8 of the memory budget, so that a full
queue cannot starve them. The queues get the rest.
"""
SERVE_REQUESTS_DIVISOR: Final = 32
"""In `dss serve`, this fraction of the memory budget limits the pending cache requests."""
SERVE_BASE_BYTES: Final = 16 * MIB
"""The memory that an idle lock node and an idle cache node add to the process of a queue node."""
LOG_BUDGET_BYTES_MAX: Final = 64 * MIB
"""The memory in which a queue node keeps the recent Raft log of all its partitions. A node with
less than 512 MiB uses 1/8 of its memory instead, and takes snapshots more often.
"""
PAYLOAD_BUFFER_DIVISOR: Final = 2
"""A queue node keeps the payloads of new messages in memory, up to half of its memory for the Raft
log. Beyond that, it writes them to payload files.
"""
PAYLOAD_SPILL_BYTES_MIN: Final = 256 * KIB
"""A snapshot contains a partition's newest payloads if they take less than this. Otherwise they are
first written to a payload file. A queue whose consumers keep up therefore creates no files.
"""
PAYLOAD_FILE_BYTES: Final = 8 * MIB
"""The size of a payload file. A file is built in memory, and is deleted or rewritten as a whole."""
PAYLOAD_PAGE_BYTES: Final = 32 * KIB
"""A payload file is read and verified in pages of this size."""
PAYLOAD_PAGE_ITEMS_MAX: Final = 32
"""A page is decoded as a whole, and a fair queue often needs only one of its payloads."""
PAYLOAD_CACHE_BYTES: Final = 4 * MIB
"""The memory in which a queue node keeps the payloads that it has read ahead."""
FAIR_READ_AHEAD_BYTES: Final = 4 * MIB
"""The memory in which a queue node keeps the payloads that its fair queues will deliver next."""
PAYLOAD_SCRUB_EVERY_MS: Final = 24 * 3_600_000
"""A node verifies each payload file this often, so that it finds damage while other replicas still
have a good copy.
"""
LOG_ENTRY_BYTES: Final = 200
"""The memory of a log entry apart from its payload."""
QUEUE_HEADROOM_RATIO: Final = 16
"""A queue may grow until it is this many times as large as the node's remaining free capacity. One
queue can therefore use 16/17 of the node's capacity, and the rest stays available to other queues.
"""
NODE_SMALL_QUEUE_DIVISOR: Final = 128
NODE_OVERDRAFT_DIVISOR: Final = 16
"""A queue node at its memory capacity still accepts messages for small queues, until it is 1/16
over capacity. A queue counts as small if it takes at most 1/128 of the capacity. A large queue
normally leaves some memory free for small queues, but sends in flight and a slow snapshot can use
up that memory.
"""
DISK_RESERVE_BYTES: Final = 128 * MIB
"""The free disk space below which a queue node rejects sends, because receives, acks and purges
must still be able to write to the log. The reserve is in addition to the space for rewriting all
snapshots. A replica that catches up leaves the reserve free too.
"""
DISK_RESERVE_DIVISOR: Final = 8
"""The reserve is at most this fraction of the volume, so that a small volume can hold messages."""

# --- Kubernetes ---

POD_TEMPLATE_BYTES_MAX: Final = 32 * KIB
"""The size of one `podTemplate` as JSON. The operator reads each pod in every reconcile."""
POD_TEMPLATE_DEPTH_MAX: Final = 20
"""The nesting of a `podTemplate`, which is merged recursively. A real one has about 12 levels."""

"""The limits that users can reach, and those that the SDK and the server share.

Any other limit is beside the one module that uses it, or else in server/common/internal_limits.py.
The name of a limit includes its unit, and its docstring gives the reason. The docstrings of the
limits that users can reach are rendered into docs/reference/limits.md, so write those for users.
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
"""A request body or queue message is held in memory as a whole while it is transferred. For a batch
and over HTTP, the limit covers the whole request, so each body must be smaller. Put larger data in
an object store and send a reference to it.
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
UNCOMMITTED_BYTES_MAX: Final = 64 * MIB
"""A leader holds writes in memory until a quorum has stored them. Above this size it rejects new
writes with 503 `overloaded`.
"""

# --- node status ---
RESTART_REASON_CHARS_MAX: Final = 512
"""The reason for a remediation restart is long enough for the diagnosis of a split vote."""

# --- storage ---
SNAPSHOT_BYTES_MAX: Final = 2 * 1024 * MIB
"""The size of a Raft group's snapshot is limited because it is built and restored in memory."""
BACKUP_READERS_MAX: Final = 2
"""Each running backup holds a copy of one group's state in the node's memory. Further backups are
told to retry later.
"""
BACKUP_IDLE_MS_MAX: Final = 60_000
"""A backup is aborted if a node, the backup client or the S3 server transfers no data for this
long.
"""
BACKUP_COPIES_MS_MAX: Final = 600_000
"""How long a backup may take to read Celery's chords and large messages. If a worker deletes one
meanwhile, the backing store keeps a copy for at most this long.
"""
BACKUPS_KEPT_MAX: Final = 10_000
"""The number of retained backups is limited because the manifest of each one is read whenever old
backups are deleted.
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
AUTH_TOKENS_MAX: Final = 1_000
"""The number of API tokens. With typical scopes, so many fill a setting's file."""
SCOPE_PREFIXES_MAX: Final = 32
"""The number of name prefixes in a token's `allow`. Each request is compared with all of them."""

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
PRIORITY_MAX: Final = 9
"""The highest priority of a lock request. Each priority level counts as one second already spent
waiting. A request can therefore overtake only waiters that arrived up to nine seconds earlier, so
low priorities cannot starve.
"""
LOCKS_PER_ACQUIRE_MAX: Final = 100
"""The number of locks in one request. The request acquires all of them or none, and takes a
position in the wait queue of each.
"""
DEADLOCK_EDGES_MAX: Final = 10_000
"""Deadlock detection examines at most this many edges of the wait-for graph per wait, which takes
about 10 ms. A larger deadlock is resolved by the waiters' timeouts.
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
"""The number of lock event subscriptions on a node (`locks:events`, or `events` on a stream). One
change to a lock may have to be sent to all of them.
"""
STREAM_EVENTS_MAX: Final = 16
"""The number of lock event subscriptions on one WebSocket stream. Each selects locks by prefix, so
a few are enough.
"""
EVENTS_COMMENT_S: Final = 10.0
"""How often an idle server-sent event stream gets a keepalive comment. Some proxies close
connections that are idle for 15 s.
"""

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
CACHE_DIRECTORY_LINES_MAX: Final = 1_000_000
"""The number of keys for which a cache node, as their coordinator, tracks which nodes hold a copy.
Further keys can still be read and written, but no node keeps a copy of them.
"""
CACHE_NEAR_KEYS_MAX: Final = 1_000
"""The number of keys in one message between a client's in-process (near) cache and its node."""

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
WORKER_PROCESSES_MAX: Final = 256
"""The number of processes of one `Worker`. Each uses three of the parent's file descriptors, of
which there are usually 1,024.
"""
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
HISTORY_BYTES_DEFAULT: Final = 1_024 * MIB
"""The default size limit of a queue's history, which holds about a million Celery tasks."""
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
RETRIES_KEPT: Final = 10
"""A Django task keeps its first retried attempt and its latest ones, which bounds its memory."""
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
TASK_SEARCH_MS: Final = 20_000
"""How long a node searches a queue and its history for the id of a Celery, Dramatiq or Django task.
"""
SCHEDULES_MAX: Final = 250_000
"""The stored schedules of one queue in one partition. Each change moves part of a sorted list."""
SCHEDULE_BYTES_MAX: Final = 16 * KIB
"""The body, key and headers of a stored schedule's message, which every replica holds in memory."""
SCHEDULES_PAGE_MAX: Final = 200
"""A page of stored schedules includes their messages, so it can have about 3 MiB."""
CRON_CHARS_MAX: Final = 256
"""The cron expression of a stored schedule is long enough to list every minute of an hour."""
TIMEZONE_CHARS_MAX: Final = 64
"""The longest name in the time zone database has about half as many characters."""
HEADERS_MAX: Final = 32
"""Message headers are meant for metadata, such as trace ids and types. Data belongs in the body."""
HEADER_CHARS_MAX: Final = 1_024
"""Header names and values are metadata. They are stored and delivered with every message."""
PAUSE_MS_MAX: Final = 86_400_000
"""The longest timed pause of a queue or a key. It covers a daily quota."""
FLOW_LIMIT_MAX: Final = 1_000_000
"""The highest concurrency limit, and the highest count and burst of a rate. One partition delivers
far fewer messages per second.
"""
RATE_PERIOD_MS_MAX: Final = 31 * 24 * 3_600_000
"""A rate can express a monthly quota. Snapshots store buckets in this unit, so it is fixed."""
LONG_POLLS_MAX: Final = 10_000
"""The number of long polls waiting on one node. Each uses memory, so further receives get 429. A
node also notifies other nodes' long polls of new messages, for at most this many queues.
"""
HEARTBEAT_ITEMS_MAX: Final = 250
"""How many tasks one request of a worker's heartbeat lists. A larger worker sends several."""
KNOWN_TASKS_MAX: Final = 2_000
"""How many of a worker's tasks its heartbeat identifies. A node keeps four bytes for each."""
HEARTBEAT_CHARS_MAX: Final = 200
"""The length of a name, id or reason in a heartbeat, so that the largest one fits in a request."""
PROGRESS_BYTES_MAX: Final = KIB
"""The size of a task's progress as JSON, so that the largest heartbeat fits in a request."""
RECENT_TASKS_MAX: Final = 10
"""How many successful attempts of a queue are listed, and how many others. It is not a history."""

# --- a queue node's memory and disk ---
LOG_BUDGET_BYTES_MAX: Final = 64 * MIB
"""The memory in which a queue node keeps the recent Raft log of all its partitions. A node with
less than 512 MiB uses 1/8 of its memory instead, and takes snapshots more often.
"""
DISK_RESERVE_BYTES: Final = 128 * MIB
"""The free disk space below which a queue node rejects sends, because receives, acks and purges
must still be able to write to the log. The reserve is in addition to the space for rewriting all
snapshots. A replica that catches up leaves the reserve free too.
"""

# --- workflows ---

RUN_STEPS_MAX: Final = 10_000
"""The steps of one run. A worker reads all of them each time that the run resumes."""
RUN_SIGNALS_MAX: Final = 10_000
"""The signals that one run accepts. Each step consumes at most one."""
GATHER_CHILDREN_MAX: Final = 100_000
"""The children of one `gather`. Its worker holds all their results in memory."""
RUN_CHILDREN_MAX: Final = 1_000_000
"""The children of all gathers of one run. Its partition keeps two bytes for each."""
GATHER_QUEUES_MAX: Final = 100
"""The queues of one gather's children, so that one byte can name a child's queue."""
RUN_BYTES_MAX: Final = 256 * MIB
"""The values, signals, children's arguments and children's results of one run, as stored."""
STEP_NAME_CHARS_MAX: Final = 200
"""The name of a step or a signal. A run's status lists these names."""

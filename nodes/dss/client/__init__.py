"""The SDK: `from dss.client import connect`. Imports only `dss.base`, aiohttp and msgspec.

* `client.py`: `connect` and what a client offers
* `handles.py`: `client.lock(…)` and its kin: `async with` takes and gives back
* `held.py`: what a holder has in hand: token, safe time, guard, other modes
* `election.py`: one leader, by a lock
* `locks.py`: acquiring and releasing, exactly once
* `lock_wait.py`: one wait in line, however often the connection or the leader is lost
* `owners.py`: who holds, so that deadlocks are found
* `nested.py`: deadlocks over a nested read lock or semaphore
* `pool.py`: the sessions that locks share
* `sessions.py`: one session: kept alive, its commands numbered
* `window.py`: the numbers of its commands
* `wait_slots.py`: how many of its requests may wait at the servers
* `lock_calls.py`: requests to lock nodes
* `queues.py`: `client.queue(…)`
* `new_messages.py`: what is sent
* `json_text.py`: a value as JSON, unless it would arrive as another one
* `messages.py`: what is received, looked at, dead
* `consumer.py`: `queue.consume()`: messages one by one
* `leases.py`: what somebody works on stays leased
* `poison.py`: which messages may have crashed a worker, and run alone
* `deferrals.py`: retries of tasks that only another worker knows
* `worker.py`: `Worker`: functions that messages ask for
* `worker_base.py`: what it shares with the blocking one
* `worker_run.py`: one run: takes tasks, carries them out, ends in time
* `tasks.py`: how a task is named, sent and tried again
* `task_arguments.py`: converts arguments to their annotated types
* `signatures.py`: function signatures with lazy annotations
* `attempts.py`: one attempt of a task, with its threads and subprocesses
* `thread_sends.py`: `Task.send` in `def` tasks
* `threads.py`: where functions run that block
* `stop_signals.py`: SIGTERM and Ctrl-C
* `dramatiq_broker.py`: the broker of `dss.dramatiq`
* `dramatiq_consumer.py`: its consumer
* `batches.py`: requests about many messages, a result for each
* `queue_calls.py`: requests to queue nodes
* `bundles.py`: single sends of many tasks as one request
* `caches.py`: `client.cache`
* `cache_values.py`: how a value is stored, and what it comes back as
* `cache_calls.py`: what a cache that is away may cost
* `cache_many.py`: many keys by few requests
* `near_cache.py`: copies in the client's own memory: their requests
* `near_copies.py`: which of them may be read
* `loads.py`: one load for the whole cluster
* `cached.py`: functions whose results are in the cache
* `older_nodes.py`: nodes that do not know a request yet
* `operations.py`: what nodes can be asked for, a line each
* `calls.py`: how a request travels, and when it is repeated
* `stream.py`: many requests over one WebSocket
* `websocket_handshake.py`: how that begins
* `requests.py`: one request over HTTP
* `http_shapes.py`: where HTTP bodies differ from the streams'
* `nodes.py`: which node to ask
* `events.py`: what happens to a lock, as the nodes tell it
* `checks.py`: arguments, looked at before anything is sent
* `errors.py`: from an answer to the error class
* `context_managers.py`: errors for the wrong kind of `with`
* `clock.py`: seconds that go on while the machine sleeps
* `affinity.py`: the event loop, thread and process that a client belongs to
* `forks.py`: what a forked process puts right
* `sync.py`: the same client for code that blocks
* `sync_locks.py`: its locks, sessions and elections
* `sync_services.py`: its queues
* `sync_cache.py`: its cache
* `sync_worker.py`: its consumers and workers
* `worker_processes.py`: such a worker in several processes
* `shared_leases.py`: the parent extends its children's leases
* `loop_thread.py`: the thread that runs the asyncio client for it
* `concurrency.py`: threads and wake-ups, with and without gevent
"""

from dss.base.errors import (
    Conflict,
    CorruptData,
    DssError,
    Forbidden,
    Indeterminate,
    Invalid,
    NoQuorum,
    NotFound,
    Overloaded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    WrongRole,
)
from dss.client.batches import Result
from dss.client.cache_values import Entry
from dss.client.caches import Cache
from dss.client.client import Client, connect
from dss.client.consumer import Consumer
from dss.client.election import Election, Leader
from dss.client.errors import Closed, DeadlockError, LockTimeout
from dss.client.handles import LockHandle, RwLock
from dss.client.held import Guard, Held, LockLost
from dss.client.lock_calls import clock_s
from dss.client.messages import DeadLetter, Message, PeekedMessage
from dss.client.new_messages import NewMessage
from dss.client.queues import Queue
from dss.client.sessions import Session
from dss.client.worker import Task, Worker

__all__ = [
    "Cache", "Client", "Closed", "Conflict", "Consumer", "CorruptData", "DeadLetter",
    "DeadlockError", "DssError", "Election", "Entry", "Forbidden", "Guard", "Held", "Indeterminate",
    "Invalid", "Leader", "LockHandle", "LockLost", "LockTimeout", "Message", "NewMessage",
    "NoQuorum", "NotFound", "Overloaded", "PeekedMessage", "Queue", "Result", "RwLock", "Session",
    "Task", "TooLarge", "Unauthenticated", "Unavailable", "Worker", "WrongRole", "clock_s",
    "connect",
]  # fmt: skip

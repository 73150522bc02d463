"""The SDK: `from dss.client import connect`. Imports only `dss.base`, aiohttp and msgspec.

* `client.py`: `connect` and what a client offers
* `locks/handles.py`: `client.lock(…)` and its kin: `async with` takes and gives back
* `locks/held.py`: what a holder has in hand: token, safe time, guard, other modes
* `locks/election.py`: one leader, by a lock
* `locks/manager.py`: acquiring and releasing, exactly once
* `locks/wait.py`: one wait in line, however often the connection or the leader is lost
* `locks/owners.py`: who holds, so that deadlocks are found
* `locks/nested.py`: deadlocks over a nested read lock or semaphore
* `locks/session_pool.py`: the sessions that locks share
* `locks/sessions.py`: one session: kept alive, its commands numbered
* `locks/window.py`: the numbers of its commands
* `locks/wait_slots.py`: how many of its requests may wait at the servers
* `locks/channel.py`: requests to lock nodes
* `queues/queue.py`: `client.queue(…)`
* `queues/new_messages.py`: what is sent
* `json_text.py`: a value as JSON, unless it would arrive as another one
* `queues/messages.py`: what is received, looked at, dead
* `queues/consumer.py`: `queue.consume()`: messages one by one
* `queues/leases.py`: what somebody works on stays leased
* `queues/poison.py`: which messages may have crashed a worker, and run alone
* `worker/deferrals.py`: retries of tasks that only another worker knows
* `worker/worker.py`: `Worker`: functions that messages ask for
* `worker/base.py`: what it shares with the blocking one
* `worker/runner.py`: one run: takes tasks, carries them out, ends in time
* `worker/tasks.py`: how a task is named, sent and tried again
* `worker/task_arguments.py`: converts arguments to their annotated types
* `signatures.py`: function signatures with lazy annotations
* `worker/attempts.py`: one attempt of a task, with its threads and subprocesses
* `worker/thread_sends.py`: `Task.send` in `def` tasks
* `worker/threads.py`: where functions run that block
* `worker/stop_signals.py`: SIGTERM and Ctrl-C
* `dramatiq/broker.py`: the broker of `dss.dramatiq`
* `dramatiq/consumer.py`: its consumer
* `queues/batches.py`: requests about many messages, a result for each
* `transport/queue_calls.py`: requests to queue nodes
* `transport/send_batcher.py`: single sends of many tasks as one request
* `cache/cache.py`: `client.cache`
* `cache/values.py`: how a value is stored, and what it comes back as
* `cache/requests.py`: what a cache that is away may cost
* `cache/multi_key.py`: many keys by few requests
* `cache/near_cache.py`: copies in the client's own memory: their requests
* `cache/near_copies.py`: which of them may be read
* `cache/single_flight.py`: one load for the whole cluster
* `cache/cached.py`: functions whose results are in the cache
* `transport/older_nodes.py`: nodes that do not know a request yet
* `transport/operations.py`: what nodes can be asked for, a line each
* `transport/channel.py`: how a request travels, and when it is repeated
* `transport/stream.py`: many requests over one WebSocket
* `transport/websocket_handshake.py`: how that begins
* `transport/http.py`: one request over HTTP
* `transport/http_codecs.py`: where HTTP bodies differ from the streams'
* `transport/discovery.py`: which node to ask
* `locks/events.py`: what happens to a lock, as the nodes tell it
* `checks.py`: arguments, looked at before anything is sent
* `errors.py`: from an answer to the error class
* `context_managers.py`: errors for the wrong kind of `with`
* `clock.py`: seconds that go on while the machine sleeps
* `affinity.py`: the event loop, thread and process that a client belongs to
* `forks.py`: what a forked process puts right
* `sync.py`: the same client for code that blocks
* `sync/locks.py`: its locks, sessions and elections
* `sync/queues.py`: its queues
* `sync/cache.py`: its cache
* `sync/worker.py`: its consumers and workers
* `worker/processes.py`: such a worker in several processes
* `worker/shared_leases.py`: the parent extends its children's leases
* `sync/loop_thread.py`: the thread that runs the asyncio client for it
* `sync/concurrency.py`: threads and wake-ups, with and without gevent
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
from dss.client.cache.cache import Cache
from dss.client.cache.values import Entry
from dss.client.client import Client, connect
from dss.client.clock import clock_s
from dss.client.errors import Closed, DeadlockError, LockTimeout
from dss.client.locks.election import Election, Leader
from dss.client.locks.handles import LockHandle, RwLock
from dss.client.locks.held import Guard, Held, LockLost
from dss.client.locks.sessions import Session
from dss.client.queues.batches import Result
from dss.client.queues.consumer import Consumer
from dss.client.queues.messages import DeadLetter, Message, PeekedMessage
from dss.client.queues.new_messages import NewMessage
from dss.client.queues.queue import Queue
from dss.client.worker.worker import Task, Worker

__all__ = [
    "Cache", "Client", "Closed", "Conflict", "Consumer", "CorruptData", "DeadLetter",
    "DeadlockError", "DssError", "Election", "Entry", "Forbidden", "Guard", "Held", "Indeterminate",
    "Invalid", "Leader", "LockHandle", "LockLost", "LockTimeout", "Message", "NewMessage",
    "NoQuorum", "NotFound", "Overloaded", "PeekedMessage", "Queue", "Result", "RwLock", "Session",
    "Task", "TooLarge", "Unauthenticated", "Unavailable", "Worker", "WrongRole", "clock_s",
    "connect",
]  # fmt: skip

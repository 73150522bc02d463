"""DSS: locks, queues and a cache that stay correct while machines fail.

The layers, top to bottom, are: cli > local > node | backup > api > services | consensus > engine >
transport | storage | memory > topology > observe > core > base. import-linter enforces them.

* `cli/`: the `dss` command
* `local/`: `dss up`, which runs a cluster on this machine
* `node.py`: assembles and runs one node process
* `backup/`: backup to, and restore from, directories and S3 buckets
* `api/`: the HTTP and WebSocket APIs
* `services/`: locks, queues, cache and cluster metadata
* `consensus/`: runs the Raft engine on an event loop and connects it to its peers
* `engine/`: executes the effects of Raft groups: log writes, snapshots and apply
* `transport/`: authenticated connections and RPC between nodes
* `storage/`: the write-ahead log, snapshots and the data directory
* `backing_store/`: the cache's backing store (Redis or SQLite)
* `deploy/`: the cluster model and the parsing of its configuration
* `observe/`: logs, metrics and resource usage
* `core/`: the pure state machines
* `base/`: limits, errors, ids and other shared definitions
* `client/`: the Python SDK
* `celery.py`: Celery's broker, result backend and beat scheduler
* `django.py`: a Django cache backend
* `django_tasks/`: a backend for Django's tasks framework
* `dramatiq.py`: a Dramatiq broker
* `otel.py`: OpenTelemetry tracing for the SDK
* `testing/`: a test cluster and a pytest plugin for applications
* `guards/`: fencing token checks for the resources that locks protect
* `remediation/`: diagnosis and repair of split votes

PYTEST_DONT_REWRITE: without this marker, pytest warns if a program imports DSS before it starts
pytest, because DSS contains a plugin.
"""

__version__ = "0.1.0"

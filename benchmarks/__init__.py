"""Benchmarks of DSS beside comparable systems (docs/reference/performance.md).

Run with `python -m benchmarks` or `python -m benchmarks.<module>`:

* `__main__`: an overview of locks, queues, the cache and idle resource use (`make bench`)
* `locks`: locks beside etcd and PySyncObj (`make bench-locks`)
* `queues`: queues beside NATS, RabbitMQ and Redis (`make bench-queues`)
* `caches`: the cache beside redis-py, memcached and cachebox (`make bench-cache`)
* `streams`: the raw stream protocol beside HTTP, for queues and the cache
* `cache_memory`: the resident memory of full cache nodes
* `console`: the CPU cost and the load times of the web console
* `queue_membership`: message latency while queue nodes are added, removed and replaced

Supporting modules:

* `measure`, `report`, `processes`: closed-loop measurement, output, child processes
* `goals`, `queue_goals`: the performance goals
* `cluster`: a `dss up` cluster and load generators (`tools.cluster` starts single nodes)
* `commits`: the commit time on slow disks
* `capacity`, `failover`: parts of the lock benchmark
* `queue_clients`: the producer and consumer processes
* `queue_dss`, `queue_nats`, `queue_rabbitmq`, `queue_redis`: one adapter per queue system
* `etcd`, `pysync`: the other lock services
* `echo`, `http_baseline`: minimal TCP and HTTP servers, as baselines
"""

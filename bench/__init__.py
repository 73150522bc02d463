"""`make bench`, `make bench-locks`, `make bench-queues`, `make bench-cache`: DSS beside its peers.

Not a test.

* `locks.py`: the locks beside etcd and PySyncObj
* `goals.py`: what they are to reach, and how a run did
* `locknodes.py`: lock nodes that the benchmark starts and kills itself
* `cluster.py`: DSS under measurement
* `streams.py`: cycles over the streams of queues and cache
* `capacity.py`: how much one lock node can carry
* `failover.py`: from the leader's end to the next grant
* `etcd.py`: a peer
* `pysync.py`: a peer
* `hello.py`: the least that HTTP costs
* `queues.py`: the queues beside NATS, RabbitMQ and Redis
* `queue_goals.py`: what they are to reach
* `queue_ends.py`: a producer and a consumer
* `queue_dss.py`: ours
* `queue_nats.py`: a peer
* `queue_rabbitmq.py`: a peer
* `queue_redis.py`: a peer
* `caches.py`: the cache beside redis-py, memcached and cachebox
* `echo.py`: the least that a round trip costs
* `cache_memory.py`: what a full cache node takes
* `measure.py`: closed-loop measuring
* `processes.py`: the measured processes, their CPU and memory
* `report.py`: tables for people, JSON for machines
"""

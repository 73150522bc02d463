"""Backs up a cluster under faults, while jobs move from queue to queue.

The rule: a restored backup has every job that was accepted before it began, and lets that job
continue. It has every result that was acknowledged by then, and no result of a step whose successor
it lacks. It does not deliver a started `at_most_once` task again.

The real `create_backup` runs against replicated partitions, with their payload files.

* `cluster.py`: the replicated partitions, and requests to their leaders
* `jobs.py`: the consumers and administrators that move the jobs
* `source.py`: the cluster as `create_backup` sees it
* `queue_restore.py`: restores a backup queue by queue
* `run.py`: takes and abandons backups, and checks each one
"""

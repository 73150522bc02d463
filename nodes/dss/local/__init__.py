"""`dss up`: runs a cluster as local processes, without Docker or Redis.

Each node is started as `python -P -m dss.cli.main node`.

* `up.py`: starts the cluster, waits until it is ready, and stops it on Ctrl-C
* `detach.py`: moves `dss up` to the background
* `down.py`: `dss down`
* `options.py`: the command's options
* `supervisor.py`: starts, restarts and stops the node processes
* `datadir.py`: the data directory's lock file, node counts and secret
* `restore.py`: creates a data directory from a backup
* `readiness.py`: polls the nodes' readiness
* `partition_summary.py`: summarizes a queue node's partitions for status tables
* `screen.py`: prints status lines, progress and tables
* `terminal.py`: handles Ctrl-C when running under `make`
* `port_owners.py`: finds the process that listens on a port
"""

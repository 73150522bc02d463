"""The `dss` command: parses arguments, calls the nodes over HTTP and prints the result.

Exit codes: 0 success, 1 failure, 2 usage error, 69 no node reachable, 75 temporary failure (no
quorum, lock busy or lock lost), 78 invalid configuration. Results go to standard output. An error
is one line on standard error.

Each subcommand imports its own third-party dependencies, so that `dss node` does not load the table
library into every node process.

Shared modules:

* `main.py`: the entry point, the command tree, and the mapping from errors to exit codes
* `options.py`: argparse helpers, command aliases and argument types
* `connect.py`: creates clients from the options and the environment
* `http.py`: a blocking HTTP client that finds a node of the required role
* `output.py`: JSON, plain-text and terminal output
* `live.py`: a table that is redrawn in place
* `suggestions.py`: formats the commands that hints suggest
* `json_bodies.py`: JSON encoding and decoding that preserves numbers exactly

Commands:

* `processes.py`: `dss up`, `dss down`, `dss node` and `dss config check`
* `cluster.py`: `dss status` and `dss partitions`
* `cache_homes.py`: reports cache failover for `dss status`
* `ring.py`: `dss ring`
* `doctor.py`: `dss doctor`
* `remedies.py`: the actions of `dss doctor --fix`
* `members.py`: `dss members`
* `rebalance.py`: `dss members` for queue nodes
* `backup.py`: `dss backup` and `dss restore`
* `group_states.py`: downloads each Raft group's state for a backup
* `locks.py`: `dss lock`
* `acquisition.py`: the long poll behind `dss lock acquire`
* `lock_run.py`: supervises the child process of `dss lock run`
* `wait_notice.py`: shows the user what is blocking a lock request
* `queue_options.py`: the argument parsers of `dss queue`
* `queues.py`: commands that configure queues, and send, receive and settle messages
* `queue_admin.py`: commands that inspect and clean up queues
* `queue_input.py`: converts arguments and input lines to message bodies
* `queue_stdin.py`: sends standard input in batches, one message per line
* `queue_nodes.py`: the HTTP client that the queue commands share
* `cache_options.py`: the argument parsers of `dss cache`
* `cache.py`: `dss cache`
* `store.py`: `dss store`
* `tokens.py`: `dss tokens`
* `completion.py`: `dss completion`
* `demo/`: `dss demo`
* `kube/`: the `kubectl dss` plugin, and programs that run in pods
"""

"""The `dss` command: parse, ask a node over HTTP, print.

Exit codes: 0 done, 1 failed, 2 wrong usage, 69 unreachable, 75 try again (no quorum, lock busy,
lock lost), 78 bad configuration. Results on standard output, errors as one line on standard error.
Every import beyond the standard library happens in the subcommand that needs it: `dss node` must
not pay for tables.

* `main.py`: the tree of subcommands, and how failures become exit codes
* `options.py`: what options are made of
* `locks.py`: `dss lock`
* `acquisition.py`: a lock for a session that outlives the command
* `hold.py`: `dss lock run`: a command that must not outlive its lock
* `wait_notice.py`: who waits on a terminal is told for whom
* `queue_options.py`: the subcommands of `dss queue`
* `queues.py`: those that make queues and move messages
* `queue_input.py`: how arguments and lines become message bodies
* `json_bodies.py`: JSON that keeps its numbers exact
* `queue_lines.py`: a message for each line of standard input
* `queue_upkeep.py`: those that look at queues and clear them up
* `queue_nodes.py`: how both ask
* `cache.py`: `dss cache`
* `cluster.py`: `dss status`, `dss partitions`
* `cache_homes.py`: who serves the keys of each cache node
* `ring.py`: `dss ring`: who carries what, as a picture
* `members.py`: `dss members`
* `backup.py`: `dss backup`, `dss restore`
* `group_states.py`: each group's state, from its leader
* `doctor.py`: `dss doctor`: what is wrong with elections
* `remedies.py`: what it does with `--fix`
* `processes.py`: `dss up`, `dss node`, `dss config check`
* `kube/`: `kubectl dss`
* `connect.py`: endpoints, token and Host header, from options and the environment
* `http.py`: a small client that finds a node of the right role
* `output.py`: results for programs and for people
* `live.py`: a table that is drawn again in place
* `suggestions.py`: commands that the user is told to type
"""

"""The `dss` command: parses arguments, calls the nodes over HTTP and prints the result.

Exit codes: 0 success, 1 failure, 2 usage error, 69 no node reachable, 75 temporary failure (no
quorum, lock busy or lock lost), 78 invalid configuration. Results go to standard output. An error
is one line on standard error.

Each subcommand imports its own third-party dependencies, so that `dss node` does not load the table
library into every node process.

Start reading at `main.py`.
"""

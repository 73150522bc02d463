"""`dss queue`, `dss task` and `dss worker`.

`parser.py` defines the arguments of each `dss queue` command, and names the function that runs it.
`task_parser.py` and `worker_parser.py` do the same for `dss task` and `dss worker`.
"""

"""`dss queue` and `dss worker`.

`parser.py` defines the arguments of each `dss queue` command, and names the function that runs it.
`worker_parser.py` does the same for `dss worker`.
"""

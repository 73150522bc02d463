"""The replicated state of workflows. See docs/internals/workflows.md.

* `runs.py`: a run with its journal and gathers, and the link of a gather's children.
* `table.py`: stores runs or links, and counts their memory.
* `store.py`: all runs and links of a partition, and what the end of a message does to them.
* `commands.py`: the commands and their results.
* `parents.py`: the handlers in a run's partition. `children.py`: those in its children's.
* `restores.py`: the journals that `dss queue restore` copies.
* `cut.py`: returns runs and links to their state at the begin of a backup.
* `snapshots.py`: their part of a snapshot.

All limits and constants that a handler reads are replicated rules of feature level 8.
"""

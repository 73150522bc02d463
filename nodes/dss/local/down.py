"""`dss down`: stops the `dss up` process of a data directory.

The command sends no signal, because a pid that was read from a file can belong to another process
by now, or to another container. It writes the pid to the directory's stop file instead, and
`dss up` stops when it finds its own pid there. The directory's lock shows whether `dss up` runs.
"""

import time
from pathlib import Path
from typing import Final

from dss.base.errors import DssError
from dss.local.datadir import DataDir

_POLL_INTERVAL_S: Final = 0.1


class StillRunning(DssError):
    """`dss up` did not stop in time."""

    code = "still_running"
    status = 409


def down(path: Path, wait_s: float) -> bool:
    """Stop the cluster in `path` gracefully and wait for it. Return False if none was running.

    Raises:
        StillRunning: the cluster has not stopped within `wait_s` seconds.
        ConfigProblem: the data directory is not accessible.
    """
    data, deadline = DataDir(path), time.monotonic() + wait_s
    pid = data.owner()
    if pid is None:
        return False
    while (owner := data.owner()) is not None and owner == (pid := pid or owner):
        data.request_stop(pid)
        if time.monotonic() >= deadline:
            raise StillRunning(
                f"the process that uses {data.path} (pid {pid}) has not stopped after {wait_s:g} "
                "s. Retry to keep waiting, or stop that process with Ctrl-C or kill"
            )
        time.sleep(_POLL_INTERVAL_S)
    return True

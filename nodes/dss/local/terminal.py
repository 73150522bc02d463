"""Takes over the terminal's foreground process group, so that Ctrl-C under `make` exits cleanly.

The terminal sends Ctrl-C to every process in its foreground group. `make up` would receive it too,
print an error and fail, even though all nodes stopped cleanly. So under make, `dss up` moves into
its own process group, makes that the foreground group, and restores the previous one on exit.
Ctrl-Z is ignored in the meantime, because make would wait forever for a stopped child.

See setpgid(2) and tcsetpgrp(3).
"""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Mapping


@contextlib.contextmanager
def own_foreground(environ: Mapping[str, str]) -> Iterator[None]:
    """If `make` started this process, keep Ctrl-C from reaching `make` during the `with` block.

    This process moves to a new process group, which becomes the terminal's foreground group.
    """
    if "MAKELEVEL" not in environ or not sys.stdin.isatty():
        yield
        return
    terminal, before = sys.stdin.fileno(), os.getpgrp()
    if os.tcgetpgrp(terminal) != before or os.getpid() == before:
        yield
        return
    # A background process that sets the foreground group is sent SIGTTOU.
    old = {
        number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGTTOU, signal.SIGTSTP)
    }
    os.setpgid(0, 0)
    os.tcsetpgrp(terminal, os.getpgrp())
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # the terminal is gone
            os.tcsetpgrp(terminal, before)
        for number, handler in old.items():
            signal.signal(number, handler)

"""Renews a backup's claims on the cluster, which expire if the backup is killed."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Final

from dss.base.limits import BACKUP_IDLE_MS_MAX
from dss.base.tasks import supervised

INTERVAL_S: Final = BACKUP_IDLE_MS_MAX / 1_000 / 12
"""Several renewals in a row may fail, for example during an election, before a claim expires."""


@contextlib.contextmanager
def renewing(renew: Callable[[], None]) -> Iterator[None]:
    """Call `renew` regularly in a thread, because a single copy may outlast a claim."""
    is_done = threading.Event()

    @supervised
    def repeat() -> None:
        while not is_done.wait(INTERVAL_S):
            renew()

    threading.Thread(target=repeat, name="dss-backup-renewal", daemon=True).start()
    try:
        yield
    finally:
        is_done.set()

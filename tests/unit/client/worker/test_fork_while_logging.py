"""A worker's parent forks its children while its other threads may be logging."""

import logging
import sys
import threading
import time
from unittest.mock import Mock

import pytest

from dss.client.worker.processes import _Child
from dss.client.worker.shared_leases import ChildTables


class SlowStream:
    """Holds a lock during each write, as a buffered standard error does."""

    def __init__(self):
        self.is_writing = threading.Event()
        self._lock = threading.Lock()

    def write(self, text):
        if not self._lock.acquire(timeout=5):
            sys.exit("the lock was held at the fork")  # A handler would swallow an exception.
        self.is_writing.set()
        time.sleep(0.2)
        self._lock.release()


@pytest.mark.parametrize("name", [None, "shop.orders"])
def test_another_thread_is_writing_a_log_record__the_child_can_still_log(monkeypatch, name):
    stream, logger = SlowStream(), logging.getLogger(name)
    monkeypatch.setattr(logger, "handlers", [logging.StreamHandler(stream)])
    thread = threading.Thread(target=logger.error, args=["in the parent"])
    thread.start()
    stream.is_writing.wait()
    child = _Child(lambda _: logger.error("in the child"), ChildTables(1, 1), Mock())
    thread.join()
    child.process.join()
    child.pipe.close()
    assert child._reaper.child_exit_code == 0

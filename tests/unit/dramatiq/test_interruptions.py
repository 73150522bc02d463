"""An interrupted actor leaves no subprocess."""

import signal
from subprocess import Popen
from unittest.mock import Mock

import pytest
from dramatiq.middleware import SkipMessage

from dss.dramatiq.activity import Cancelled, _Attempt


@pytest.mark.parametrize("is_cancelled", [True, False])
def test_actor_raises__its_subprocess_is_stopped_only_after_a_cancellation(is_cancelled):
    attempt, processes = _Attempt(Mock()), []

    def actor():
        processes.append(Popen(["sleep", "600"]))
        attempt.greenlet, attempt.is_cancelled = Mock(), is_cancelled
        raise Cancelled

    with pytest.raises(SkipMessage if is_cancelled else Cancelled):
        attempt.call(actor, (), {})
    processes[0].kill()
    assert processes[0].wait() == (-signal.SIGTERM if is_cancelled else -signal.SIGKILL)

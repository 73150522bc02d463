"""A worker's exit stops only its own processes."""

import os
import signal
import subprocess

from dss.client.worker import program_exit
from helpers.marks import linux_only
from helpers.processes.dss_up import alive


@linux_only
def test_another_program_has_the_pid_of_a_pools_worker__it_is_spared(monkeypatch):
    stranger = int(subprocess.check_output(["sh", "-c", "sleep 600 >/dev/null 2>&1 & echo $!"]))
    with subprocess.Popen(["sleep", "600"]) as own:
        monkeypatch.setattr(program_exit, "pooled_pids", lambda: {stranger, own.pid})
        monkeypatch.setattr(program_exit, "stopped_at_exit", set())
        monkeypatch.setattr(program_exit, "_blocking_threads", list)
        try:
            program_exit._stop_calls()
            assert own.poll() == -signal.SIGTERM
            assert alive(stranger)
        finally:
            own.kill()
            if alive(stranger):
                os.kill(stranger, signal.SIGKILL)

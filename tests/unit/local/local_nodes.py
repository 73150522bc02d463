"""Tiny Python programs that replace real nodes in the tests of `dss up`'s process supervisor."""

import os
import sys
from pathlib import Path

from dss.local.supervisor import NodeCommand

SLEEPS = "import time; print('up', flush=True); time.sleep(60)"


def node(tmp_path: Path, code: str, name: str = "lock-1") -> NodeCommand:
    """Return a command that runs the Python source `code` as the node `name`."""
    argv = [sys.executable, "-S", "-c", code]
    return NodeCommand(name, argv, dict(os.environ), tmp_path / f"{name}.log")

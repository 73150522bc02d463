"""Small Python programs in place of nodes, for the supervisor to run."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from dss.local.supervisor import NodeCommand

SLEEPS = "import time; print('up', flush=True); time.sleep(60)"


def node(tmp_path: Path, code: str, name: str = "lock-1") -> NodeCommand:
    argv = [sys.executable, "-S", "-c", code]
    return NodeCommand(name, argv, dict(os.environ), tmp_path / f"{name}.log")

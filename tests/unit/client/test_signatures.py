"""Task signatures with lazy annotations, on a real Python 3.14."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

import dss

PYTHON = shutil.which("python3.14")

# The SDK's dependencies are stubbed, because that interpreter may not have them.
PROGRAM = """
import sys
from typing import TYPE_CHECKING
from types import ModuleType
from unittest.mock import Mock

sys.path.insert(0, sys.argv[1])
import dss
sys.modules["msgspec"] = ModuleType("msgspec")
sys.modules["dss.client"] = ModuleType("dss.client")
sys.modules["dss.client"].__path__ = [dss.__path__[0] + "/client"]
for name in ("", ".codec", ".comparison", ".conversion"):
    sys.modules[f"dss.client.typed_values{name}"] = Mock()
from dss.client.worker.tasks import RetryPolicy, TaskBase

if TYPE_CHECKING:
    from shop import Order

def bill(order: Order, copies: int = 1) -> list[Order]: ...

task = TaskBase("bill", bill, RetryPolicy(0, 1, 1, None), may_await=False)
print(task.body((7,), {"copies": 2}), repr(task))
"""


@pytest.mark.skipif(PYTHON is None, reason="python3.14 is not on PATH")
def test_annotation_imported_for_type_checking__the_task_is_defined_and_sent() -> None:
    command = [PYTHON, "-I", "-B", "-c", PROGRAM, Path(dss.__file__).parents[1]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("{'task': 'bill', 'args': (7,), 'kwargs': {'copies': 2}} <task")

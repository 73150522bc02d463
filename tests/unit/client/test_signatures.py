"""Task signatures with lazy annotations."""

import subprocess
import sys

from helpers.marks import needs_lazy_annotations

PROGRAM = """
from typing import TYPE_CHECKING

from dss.client.worker.tasks import RetryPolicy, TaskBase

if TYPE_CHECKING:
    from shop import Order

def bill(order: Order, copies: int = 1) -> list[Order]: ...

task = TaskBase("bill", bill, RetryPolicy(0, 1, 1, None), may_await=False)
print(task.body((7,), {"copies": 2}), repr(task))
"""


@needs_lazy_annotations
def test_annotation_imported_for_type_checking__the_task_is_defined_and_sent() -> None:
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("{'task': 'bill', 'args': (7,), 'kwargs': {'copies': 2}} <task")

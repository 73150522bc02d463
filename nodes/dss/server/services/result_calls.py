"""The RPCs by which a queue node changes the result of a Celery or Dramatiq task in the cache."""

from typing import Final

from dss.base.task_formats import ResultWrite
from dss.server.transport.rpc import Method

STORE_RESULT: Final = Method[ResultWrite, None]("cache.store_result", 3_000)
RESULT_VERSION: Final = Method[str, int]("cache.result_version", 3_000)
"""Takes a key, and returns the version of its value, or 0 if it has none."""
DELETE_RESULT: Final = Method[tuple[str, int], None]("cache.delete_result", 3_000)
"""Takes a key and a version. Any other version stays."""

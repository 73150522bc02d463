"""A queue node may change only the results of tasks in the cache."""

import pytest

from dss.base.errors import Forbidden
from dss.base.task_formats import ResultWrite
from dss.server.services.cache import task_results
from helpers.waiting import run


@pytest.mark.parametrize("key", ["django:site:session", "\0task/hidden", "shop/task/" + 300 * "x"])
def test_key_of_no_result__is_refused_before_the_cache_is_used(key):
    for request in (
        lambda: task_results._store(None, ResultWrite(key, "1", "application/json", 1_000)),
        lambda: task_results._version(None, key),
        lambda: task_results._delete(None, key, 1),
    ):
        with pytest.raises(Forbidden):
            run(request())

"""The methods that `DssCache` shares with django-redis, on a real cluster."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from django.conf import settings
from redis.exceptions import LockError, LockNotOwnedError

from dss.base.errors import Invalid
from dss.django import DssCache
from dss.django import cache as dss_django
from helpers.processes.dss_up import environment

if not settings.configured:
    settings.configure(SECRET_KEY="first")

VERSION = "7.0.0"
SELECTED = (
    "(nx or ttl or expire or persist or lock or keys or pattern or timeout or touch or save) "
    "and not (hkeys or sdiff or scan_count or custom_count)"
)
"""The last two check calls of a mock of django-redis's client. DSS lacks the other methods."""
CONFTEST = """
from types import SimpleNamespace
import pytest
from django.conf import settings
from dss.django import DssCache
from dss.django.cache import _clients

settings.configure(SECRET_KEY="suite")

@pytest.fixture
def cache(request):
    made = DssCache("", {"KEY_PREFIX": "django-redis"})
    made.client = SimpleNamespace(_serializer=None)  # The tests check only the classes of both.
    if "lock" in request.node.name:  # These look for the lock as a key, which a DSS lock is not.
        made.has_key = lambda key: made.lock(key).locked()
    yield made
    made.clear()
    _clients.popitem()[1].close()  # This releases the lock of a failed test.
"""


@pytest.fixture
def cache(cluster):
    yield DssCache(cluster.endpoints(), {"KEY_PREFIX": f"[{uuid4().hex}]*"})
    while dss_django._clients:
        dss_django._clients.popitem()[1].close()


@pytest.mark.slow
def test_django_rediss_own_tests__pass(cluster, pytestconfig):
    folder = pytestconfig.cache.mkdir("django-redis")
    tree = folder / f"django_redis-{VERSION}"
    if not tree.exists():
        download = "pip", "download", "--no-deps", "--no-binary", "django-redis"
        command = [sys.executable, "-m", *download, f"django-redis=={VERSION}"]
        subprocess.run(command, cwd=folder, check=True)
        subprocess.run(["tar", "-xf", f"{tree.name}.tar.gz"], cwd=folder, check=True)
    (tree / "tests/conftest.py").write_text(CONFTEST)
    (tree / "dss.ini").write_text("[pytest]\n")
    env = {"DSS_ENDPOINTS": cluster.endpoints(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "-c", "dss.ini", "tests/test_backend.py", "-k", SELECTED],
        cwd=tree, env=environment() | env, capture_output=True, text=True, timeout=120,
    ).stdout  # fmt: skip
    assert "= 38 passed" in output, output


def test_lock__excludes_other_threads_even_if_they_share_the_object(cache):
    lock = cache.lock("https://example.org/" + "x" * 300, timeout=600)

    def increment(_):
        with lock:
            cache.set("n", cache.get("n", 0) + 1)
            return lock.fencing_token

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(increment, range(20)))) == cache.get("n") == 20


def test_busy_lock__is_reported_as_by_redis_py(cache):
    other = cache.lock("a", blocking_timeout=0.05)
    with cache.lock("a") as lock:
        cache.clear()
        assert (lock.owned(), other.owned(), other.locked()) == (True, False, True)
        assert lock.acquire(blocking=False) is other.acquire() is False
        for call in (other.__enter__, other.release, other.reacquire, lock.reacquire):
            with pytest.raises(LockError):
                call()
    assert not other.locked()


def test_lock_timeout__releases_it_and_the_late_holder_cannot_release_the_next(cache):
    assert cache.lock("a", timeout=0.05).acquire()
    late = cache.lock("a", timeout=600, blocking_timeout=60)
    assert late.acquire()
    assert late.extend(0.01)
    assert not cache.lock("a").acquire(blocking_timeout=0.1)
    assert late.extend(0.01, replace_ttl=True)
    with cache.lock("a", blocking_timeout=60) as lock:
        for call in (late.reacquire, late.release):
            with pytest.raises(LockNotOwnedError):
                call()
        assert lock.locked()


def test_ttl_expire_persist_and_nx(cache):
    assert [cache.set("k", n, 600, nx=True) for n in (1, 2)] == [True, False]
    assert 500 < cache.ttl("k") <= 600
    assert (cache.persist("k"), cache.persist("k"), cache.ttl("k")) == (True, False, None)
    assert (cache.expire("k", 0), cache.expire("k", 5), cache.ttl("k")) == (True, False, 0)


@pytest.mark.filterwarnings("ignore:Cache key will cause errors")
def test_patterns__stay_within_the_prefix_and_version_and_reach_long_keys(cache):
    long = "user:" + "é" * 200 + ":cart"
    cache.set_many(dict.fromkeys(["user:1:cart", "user:1:name", "page:/a?b", long], 1))
    cache.set("user:1:cart", 1, version=2)
    assert cache.keys("page*") == ["page:/a?b"]
    assert cache.delete_pattern("*", prefix="*") == 0
    assert cache.delete_pattern("user:*:cart") == 2
    assert cache.get(long) is None
    assert cache.delete_pattern("page:/a\\?*") == 1
    assert list(cache.iter_keys("*")) == ["user:1:name"]
    assert cache.keys("user*", version=2) == ["user:1:cart"]


@pytest.mark.filterwarnings("ignore:Cache key will cause errors")
@pytest.mark.parametrize("options", [{}, {"IGNORE_EXCEPTIONS": True}], ids=str)
def test_listing_that_may_match_a_long_key__is_refused(cluster, cache, options):
    cache = DssCache(cluster.endpoints(), {"KEY_PREFIX": cache.key_prefix, "OPTIONS": options})
    long = "page:secret" + "x" * 300
    cache.set_many({"page:short": 1, long: 1, "user:large": bytes(2 << 20)})
    for listing in (cache.keys, cache.iter_keys):
        with pytest.raises(Invalid, match="delete_pattern") as refusal:
            list(listing("page:*"))
        assert "secret" not in str(refusal.value)
    assert cache.keys("page:sh*") == ["page:short"]
    assert cache.delete_pattern("page:*") == 2
    assert cache.keys("*") == ["user:large"]

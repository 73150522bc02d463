"""`dss doctor --project`: what it reports, what it leaves out, and the files that it reads."""

import json
from pathlib import Path

import pytest

from dss.cli.main import main
from dss.cli.migration import rules

URL = "redis://:hunter2@cache:6379/1"
PYTHON = {
    'CACHES = {"default": {"BACKEND": "django_redis.cache.RedisCache"}}': rules.DJANGO_CACHE,
    f'CACHES["pages"]["LOCATION"] = ["{URL}"]': rules.DJANGO_CACHE,
    f'CACHES = {{"default": env.cache(default="{URL}")}}': rules.DJANGO_CACHE,
    'SESSION_ENGINE = "django.contrib.sessions.backends.cache"': rules.DJANGO_SESSIONS,
    'app.config["CACHE_TYPE"] = "RedisCache"': rules.FLASK_CACHE,
    'Cache(app, config={"CACHE_TYPE": "redis"})': rules.FLASK_CACHE,
    'app.config.setdefault("SESSION_TYPE", "redis")': rules.FLASK_SESSIONS,
    "from cachelib.redis import RedisCache; RESULTS = RedisCache()": rules.CACHELIB,
    'Celery("shop", broker=f"redis://{host}")': rules.BROKER,
    'CELERY_BROKER_URL: str = os.environ["BROKER"]': rules.BROKER,
    'CELERY_RESULT_BACKEND = config.get("celery", "backend")': rules.RESULTS,
    'broker_transport_options = {"visibility_timeout": 60}': rules.BROKER_OPTIONS,
    "mail.apply_async(priority=3)": rules.PRIORITIES,
    "Limiter(key, storage_uri=REDIS_URL)": rules.LIMITER,
    'DRAMATIQ_BROKER = {"BROKER": "dramatiq.brokers.redis.RedisBroker"}': rules.DRAMATIQ,
    'with caches["locks"].lock("job"): pass': rules.LOCKS,
    "from django_redis import get_redis_connection as raw; raw()": rules.RAW_ACCESS,
    'store = caches["default"]; store.client.get_client()': rules.RAW_ACCESS,
    "cache._cache.get_client()": rules.RAW_ACCESS,
    "cache.cache._write_client.keys()": rules.RAW_ACCESS,
    'hasattr(cache, "client")': rules.RAW_ACCESS,
    "import redis.asyncio as aio; aio.Redis.from_url(url)": rules.CONNECTION,
    "app.connection().channel().client.lrange(queue, 0, -1)": rules.CELERY_CLIENT,
    "current_app.backend.client.ping()": rules.CELERY_CLIENT,
    "isinstance(cache, RedisCache)": rules.REDIS_TEST,
    '"redis" in backend': rules.REDIS_TEST,
    "if settings.HAS_REDIS: pass": rules.REDIS_TEST,
    'INSTALLED_APPS += ["cacheops"]': rules.library("django-cacheops"),
    'beat_scheduler = "redbeat.RedBeatScheduler"': rules.library("celery-redbeat"),
    f'EVENTS = "{URL}"': rules.OTHER_URL,
    'REDIS_HOST = os.environ["KV"]': rules.OTHER_HOST,
    'STATS = {"redis": {"host": "kv"}}': rules.OTHER_HOST,
    "import huey; huey.PriorityRedisExpireHuey()": rules.library("huey"),
    "import socketio; socketio.AsyncRedisManager()": rules.library("python-socketio"),
    'TASKS = {"default": {"BACKEND": "django_tasks.backends.rq.RQBackend"}}': rules.library("rq"),
    "from apscheduler.jobstores.redis import RedisJobStore; RedisJobStore()": rules.OTHER_BACKEND,
    'region.configure(backend="dogpile.cache.redis")': rules.OTHER_BACKEND,
    "from huey import SqliteHuey; SqliteHuey(); self.RedisLike()": None,
    f'"{URL}"  # CACHE_TYPE = "redis"': None,
    'CELERY_BROKER_URL = env("BROKER", "amqp://")': None,
    'CELERY_BROKER_URL = "dss:///shop"; CELERY_RESULT_BACKEND = "django-db"': None,
    'SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"': None,
    "from redis.exceptions import RedisError; isinstance(error, RedisError)": None,
    'self.client.get(cache.get("key")); action == "redistribute"': None,
    "node.get_redis_connection(); Ticket(priority=1)": None,
}
BROKERS = {
    "settings.py": f'# café\nCELERY_BROKER_URL = "{URL}\\d"',
    "app.cfg": f'# café\nCELERY = {{"broker_url": "{URL}"}}',
    "site.cfg": f"[celery]\nbroker = {URL}\n; backend = {URL}",
    ".env.production": f"# OLD={URL}\nexport CELERY_BROKER_URL = '{URL}' # café",
    ".envs/.production/.django": f"\nCELERY_BROKER_URL={URL}",
    "compose.yml": f"environment:\n  - CELERY_BROKER_URL={URL}",
    "deploy/pod.yaml": f"- name: CELERY_BROKER_URL\n  value: {URL}",
    "web.service": f"[Service]\nEnvironment=CELERY_BROKER_URL={URL}",
    "config.json": f'{{\n"debug":false,"broker_url":"{URL}"}}',
}
DEFAULTS = {
    "django-constance": (
        'INSTALLED_APPS = ["constance"]',
        'CONSTANCE_BACKEND = "constance.backends.database.DatabaseBackend"',
        'CONSTANCE_BACKEND = "constance.backends.redisd.CachingRedisBackend"',
    ),
    "huey": (
        'INSTALLED_APPS = ["huey.contrib.djhuey"]',
        'HUEY = {"huey_class": "huey.SqliteHuey"}',
        'HUEY = {"huey_class": "huey.PriorityRedisHuey"}',
    ),
    "django-q": (
        'INSTALLED_APPS = ["django_q"]',
        'Q_CLUSTER = {"orm": "default"}',
        'Q_CLUSTER = {"workers": 2}',
    ),
}
"""For each library: its use, a setting that avoids Redis, and one that does not."""
SITE = "env/lib/python3.12/site-packages"


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    """Return a function that saves files, and returns the topic, file and line of each finding."""
    monkeypatch.chdir(tmp_path)

    def save_and_check(files, **how):
        for name, text in {"env/pyvenv.cfg": "", f"{SITE}/empty": "", **files}.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text, **how)
        main(["doctor", "--json", "--project", "."])
        out, err = capsys.readouterr()
        assert "hunter2" not in out + err
        return {
            (one["topic"], *place.values())
            for one in json.loads(out)["findings"]
            for place in one["places"]
        }

    return save_and_check


@pytest.mark.slow
@pytest.mark.smoke
def test_each_use_of_redis__is_reported_and_lookalikes_are_not(check):
    found = check({f"{number}.py": f"\n{code}" for number, code in enumerate(PYTHON)})
    assert found == {(rule.topic, f"{n}.py", 2) for n, rule in enumerate(PYTHON.values()) if rule}


@pytest.mark.parametrize(
    ("encoding", "newline"),
    [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-8", "\r")],
)
def test_a_setting__is_found_in_any_format_and_with_any_line_ending(check, encoding, newline):
    found = check(BROKERS, encoding=encoding, newline=newline)
    assert found == {(rules.BROKER.topic, name, 2) for name in BROKERS}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_another_encoding__is_reported_as_unchecked(check, encoding):
    text = f"BROKER_URL = 'redis://'  # {'plain' if encoding == 'utf-16-le' else 'Zoë'}"
    found = check({"settings.py": text}, encoding=encoding)
    assert found == {("Files that are not UTF-8", "settings.py", None)}


def test_installed_packages__are_reported_if_they_use_or_require_redis(check):
    raw = "raise SystemExit\nget_redis_connection()"
    assert check({
        "settings.py": 'INSTALLED_APPS = ["throttle"]',
        "tests/helpers.py": raw,
        f"{SITE}/throttle/__init__.py": raw,
        f"{SITE}/unused/__init__.py": raw,
        f"{SITE}/needs-1.dist-info/METADATA": "Name: needs\nRequires-Dist: redis>=4",
        f"{SITE}/may-1.dist-info/METADATA": "Name: may\nRequires-Dist: redis; extra == 'r'",
    }) == {
        (rules.RAW_ACCESS.topic, f"{SITE}/throttle/__init__.py", 2), ("needs", "needs", None)
    }  # fmt: skip


def test_files_that_cannot_be_parsed__are_listed(check):
    assert check({"old.py": f'BROKER_URL = "{URL}"\nprint "hunter2"', "big.yml": "x" * 2**22}) == {
        (rules.BROKER.topic, "old.py", 1),
        ("Syntax errors", "old.py", 2),
        ("Very large files", "big.yml", None),
    }


@pytest.mark.parametrize(
    ("target", "code", "text"),
    [("old.py", 1, "old.py:1"), ("new.py", 0, "nothing to change"), ("typo", 2, "no installed")],
)
def test_the_exit_code__says_whether_work_remains(check, capsys, target, code, text):
    check({"old.py": f'broker_url = "{URL}"', "new.py": 'broker_url = "dss://"'})
    assert main(["doctor", "--project", target]) == code
    assert text in "".join(capsys.readouterr())


@pytest.mark.parametrize("library", DEFAULTS)
@pytest.mark.parametrize(
    ("settings", "development", "verdict"),
    [
        ("{use}", "", "needs_redis"),
        ("{use}\n{redis}", "", "needs_redis"),
        ("{use}\n{other}", "", "works"),
        ("{use}", "{other}", "review"),
    ],
)
def test_a_library_that_defaults_to_redis__is_cleared_only_by_its_setting(
    check, capsys, library, settings, development, verdict
):
    lines = dict(zip(("use", "other", "redis"), DEFAULTS[library], strict=True))
    check({"settings.py": settings.format(**lines), "local.py": development.format(**lines)})
    code = main(["doctor", "--json", "--project", "."])
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert [(found["topic"], found["verdict"]) for found in findings] == [(library, verdict)]
    assert code == (verdict == "needs_redis")


def test_linked_folders__are_read_once_and_do_not_lead_outwards(check, tmp_path_factory):
    shared = tmp_path_factory.mktemp("shared")
    (shared / "base.py").write_text(f'broker_url = "{URL}"')
    Path("config").symlink_to(shared)
    Path("here").symlink_to(".")
    Path("above").symlink_to("..")
    assert check({}) == {(rules.BROKER.topic, "config/base.py", 1)}


def test_items_to_review__are_mentioned_in_the_summary(check, capsys):
    check({"settings.py": f'EVENTS = "{URL}"'})
    assert main(["doctor", "--project", "."]) == 0
    assert "but review the items above" in capsys.readouterr().out


def test_dramatiq__is_to_be_reviewed_until_a_broker_is_set(check):
    default = (rules.DRAMATIQ_DEFAULT.topic, "jobs.py", 1)
    assert default in check({"jobs.py": "import dramatiq"})
    assert default not in check({"setup.py": "dramatiq.set_broker(DssBroker())"})

"""What the project check recognizes, and its advice.

A report consists of these texts and of locations. It never quotes a file, so it has no passwords.
"""

import re
from enum import Enum
from typing import Final, NamedTuple


class Verdict(Enum):
    """The sections of a report, in order."""

    WORKS = "Works on DSS"
    CHANGE = "Settings to change"
    REVIEW = "To review"
    NEEDS_REDIS = "Still needs Redis"
    UNCHECKED = "Not checked"


class Rule(NamedTuple):
    verdict: Verdict
    topic: str
    advice: str = ""


WORKS, CHANGE, REVIEW, NEEDS_REDIS, UNCHECKED = Verdict

DJANGO_CACHE: Final = Rule(
    CHANGE, "Django's cache",
    'Add "dss.django" to INSTALLED_APPS. For each alias, set BACKEND to "dss.django.DssCache", '
    "remove LOCATION, and set a KEY_PREFIX of its own. With django-redis, keep or add the option "
    '"CLIENT_CLASS": "django_redis.client.DefaultClient". `manage.py check` reviews the others.',
)  # fmt: skip
DJANGO_SESSIONS: Final = Rule(
    CHANGE, "Django's sessions",
    'Set SESSION_ENGINE = "dss.django". To keep visitors logged in, switch through MirroredCache.',
)  # fmt: skip
FLASK_CACHE: Final = Rule(
    CHANGE, "Flask-Caching",
    'Set CACHE_TYPE = "dss.flask.DssCache", and a CACHE_KEY_PREFIX of its own for each cache. '
    "Remove Redis's CACHE_OPTIONS.",
)  # fmt: skip
FLASK_SESSIONS: Final = Rule(
    CHANGE, "Flask-Session",
    'Set SESSION_TYPE = "cachelib" and SESSION_CACHELIB = dss.flask.DssCache(SECRET_KEY, '
    'key_prefix="sessions"). To keep visitors logged in, switch through MirroredSessions.',
)  # fmt: skip
CACHELIB: Final = Rule(
    CHANGE, "cachelib's RedisCache", 'Use dss.flask.DssCache(SECRET_KEY, key_prefix="NAME").'
)
BROKER: Final = Rule(
    CHANGE, "Celery's broker",
    'Replace a Redis URL with "dss:///NAME", where NAME is your application. Outside Django, add '
    "`import dss.celery` to the settings.",
)  # fmt: skip
RESULTS: Final = Rule(CHANGE, "Celery's result backend", 'Replace a Redis URL with "dss://".')
BROKER_OPTIONS: Final = Rule(
    CHANGE, "Options of Celery's Redis transport",
    "Remove visibility_timeout, priority_steps and queue_order_strategy.",
)  # fmt: skip
LIMITER: Final = Rule(
    CHANGE, "The rate limiter's storage",
    'Add `import dss.limits`, and set RATELIMIT_STORAGE_URI or storage_uri to "dss:///NAME". '
    "Remove Redis's storage options.",
)  # fmt: skip
DRAMATIQ: Final = Rule(
    CHANGE, "Dramatiq",
    "Use DssBroker, DssResultBackend and DssRateLimiterBackend from dss.dramatiq.",
)  # fmt: skip
DRAMATIQ_USE: Final = Rule(WORKS, "Dramatiq")
DRAMATIQ_DEFAULT: Final = Rule(
    REVIEW, "Dramatiq's default broker",
    "No file sets a broker. Without pika, the default is Redis. Call set_broker with a DssBroker.",
)  # fmt: skip
SETS_DRAMATIQ_BROKER: Final = re.compile(r"set_broker|DRAMATIQ_BROKER|(Dss|Rabbitmq|Redis)Broker")
PRIORITIES: Final = Rule(
    REVIEW, "Celery's priorities",
    "DSS runs 9 first, and Redis 0. Replace each p with 9 - p, including task_default_priority, "
    "which is 0 unless you set it.",
)  # fmt: skip
LOCKS: Final = Rule(
    REVIEW, "cache.lock",
    "It works, but ends with its process, and has_key and delete do not see it. In a transaction, "
    "it is held until the commit. It does not exclude a Redis lock, so switch a "
    "running system through MirroredCache.",
)  # fmt: skip
REDIS_TEST: Final = Rule(
    REVIEW, "Code that tests for Redis",
    "Without Redis it takes the other branch, which may turn off a lock or a rate limit.",
)  # fmt: skip
CELERY_CLIENT: Final = Rule(
    REVIEW, "Redis commands through Celery",
    "A channel's client has only llen on DSS. Other commands fail, as do those on backend.client.",
)  # fmt: skip
OTHER_URL: Final = Rule(
    REVIEW, "Other Redis URLs", "Remove each once nothing uses it. It cannot point to DSS."
)
OTHER_HOST: Final = Rule(
    REVIEW, "Other Redis hosts", "Find out what reads each setting. It cannot point to DSS."
)
OTHER_BACKEND: Final = Rule(
    REVIEW, "Other libraries' Redis backends",
    "If you use one, give it its own Redis URL, or choose another backend.",
)  # fmt: skip
RAW_ACCESS: Final = Rule(
    NEEDS_REDIS, "Redis commands through a cache",
    "They fail on a DSS cache, and code that catches the error silently stops working. Keep a "
    "separate Redis cache for this code, or rewrite it with add, incr or lock.",
)  # fmt: skip
CONNECTION: Final = Rule(
    NEEDS_REDIS, "Direct Redis connections",
    "Give this code its own Redis URL, turn its feature off, or port it to the DSS client.",
)  # fmt: skip


def library(name: str) -> Rule:
    return Rule(NEEDS_REDIS, name, "If you use it, give it its own Redis URL, or replace it.")


class RedisDefault(NamedTuple):
    """A library that uses Redis unless a setting selects another backend."""

    name: str
    modules: tuple[str, ...]
    setting: str
    """A pattern for the end of that setting's dotted name."""
    other_value: str
    """A pattern for the values that select another backend."""

    @property
    def use(self) -> Rule:
        """The rule for a use of the library."""
        advice = "It uses Redis by default. Give it its own Redis URL, or choose another backend."
        return Rule(NEEDS_REDIS, self.name, advice)

    @property
    def override(self) -> Rule:
        """The rule for a setting that selects another backend."""
        return Rule(WORKS, self.name, "Its backend is not Redis.")

    @property
    def doubt(self) -> Rule:
        """The rule that replaces both if they are in different files."""
        advice = "It uses Redis by default. Check that each deployment selects the other backend."
        return Rule(REVIEW, self.name, advice)


REDIS_DEFAULTS: Final = (
    RedisDefault(
        "django-constance", ("constance",), "constance_backend", r"\.(database|memory)\."
    ),
    RedisDefault(
        "huey", ("huey.contrib.djhuey",), "huey(_class)?",
        r"(blackhole|file|memory|postgres|sql|sqlite)huey",
    ),
    RedisDefault(
        "django-q", ("django_q",), r"q_cluster\.(orm|(sqs|mongo|iron_mq)\.\w+)", r"\w"
    ),
)  # fmt: skip
_REDIS_LIBRARIES: Final = {
    "aioredlock": "aioredlock", "arq": "arq", "cacheops": "django-cacheops",
    "celery_once": "celery-once", "celery_singleton": "celery-singleton",
    "channels_redis": "channels-redis", "constance.backends.redisd": "django-constance",
    "defender": "django-defender", "django_rq": "django-rq",
    "django_tasks.backends.rq": "rq", "django_tasks_rq": "rq",
    "fastapi_limiter": "fastapi-limiter", "flask_rq": "flask-rq", "flask_rq2": "flask-rq2",
    "flask_sse": "flask-sse", "health_check.contrib.redis": "django-health-check",
    "huey.PriorityRedisExpireHuey": "huey", "huey.PriorityRedisHuey": "huey",
    "huey.RedisExpireHuey": "huey", "huey.RedisHuey": "huey", "pottery": "pottery",
    "redbeat": "celery-redbeat", "redis_lock": "python-redis-lock", "redis_om": "redis-om",
    "redis_sessions.session": "django-redis-sessions", "redlock": "redlock", "rq": "rq",
    "rq_scheduler": "rq-scheduler", "socketio.AsyncRedisManager": "python-socketio",
    "socketio.RedisManager": "python-socketio",
    "sorl.thumbnail.kvstores.redis_kvstore": "sorl-thumbnail", "taskiq_redis": "taskiq-redis",
    "tasktiger": "tasktiger", "walrus": "walrus", "ws4redis": "django-websocket-redis",
}  # fmt: skip
_HAS_OWN_RULES: Final = re.compile(
    r"(aioredis|cachelib|django_redis|django_valkey|dramatiq|dss|fakeredis|flask_caching"
    r"|flask_redis|redis|valkey)\b|.*\.cache\.backends\."
)
"""The modules whose Redis classes are reported where they are configured or called."""
_MODULES: Final = {
    **{module: library(name) for module, name in _REDIS_LIBRARIES.items()},
    **{module: default.use for default in REDIS_DEFAULTS for module in default.modules},
    "celery": Rule(WORKS, "Celery"),
    "django.core.cache": Rule(WORKS, "Django's cache API"),
    "django_celery_beat": Rule(WORKS, "django-celery-beat", "Keep its scheduler, and run one."),
    "django_celery_results": Rule(WORKS, "django-celery-results"),
    "dramatiq": DRAMATIQ_USE,
    "flask_caching": Rule(WORKS, "Flask-Caching"),
    "flask_limiter": Rule(WORKS, "Flask-Limiter"),
    "slowapi": Rule(WORKS, "SlowAPI"),
}
COVERED_PACKAGES: Final = ("django-redis", "django-valkey", "dss-sync", "fakeredis", "flask-redis")
"""Packages that require redis-py, but are harmless or are reported where they are used."""

CACHE_INTERNALS: Final = frozenset((
    "_read_client", "_write_client", "client", "get_client", "get_master_client", "master_client",
    "raw_client", "hdel", "hexists", "hkeys", "hlen", "hset", "sadd", "scard", "sdiff", "sinter",
    "sismember", "smembers", "spop", "srem", "sunion", "zadd", "zcard", "zincrby", "zrange", "zrem",
))  # fmt: skip
"""Attributes of Redis cache backends that the DSS backends lack."""

_CALLS: Final = (
    (r"(django_\w+\.)?get_(redis|valkey)_connection", RAW_ACCESS),
    (r"(aioredis|redis|valkey|flask_redis)\.(\w+\.)*"
     r"(\w*(Redis|Valkey|Cluster|Pool)|Sentinel|from_url|from_custom_provider)", CONNECTION),
    (r"(cachelib|flask_caching)\..*Redis\w*Cache", CACHELIB),
    (r"dramatiq\..*Redis\w+", DRAMATIQ),
)  # fmt: skip

REDIS: Final = re.compile("redis(?!tr|cov|pl|pa)|valkey|sentinel://", re.IGNORECASE)
_URL: Final = r"\b(rediss?|valkeys?|sentinel|rediscache)(\+\w+)?://"
COMPUTED: Final = "\0"
"""Marks a value that is known only at run time."""
_MAYBE_REDIS: Final = rf"{REDIS.pattern}|\A{COMPUTED}(?!.*(://|django-db))"
_SETTINGS: Final = (
    (r"", r"\bdramatiq\.[\w.]{0,80}redis", DRAMATIQ),
    (r"cache_type", REDIS.pattern, FLASK_CACHE),
    (r"cache_redis_(url|host)", r"\w", FLASK_CACHE),
    (r"backend", r"\.\w{0,40}(redis|valkey)\w{0,40}cache\b", DJANGO_CACHE),
    (r"caches\b.*location|cache_url|caches\.default", _URL, DJANGO_CACHE),
    (r"session_engine", r"sessions\.backends\.cache\b", DJANGO_SESSIONS),
    (r"session_type", REDIS.pattern, FLASK_SESSIONS),
    (r"dramatiq.*", _URL, DRAMATIQ),
    (r"broker_(read_|write_)?url|celery[._]broker", _MAYBE_REDIS, BROKER),
    (r"result_backend|celery[._]backend", _MAYBE_REDIS, RESULTS),
    (r"ratelimit_storage_ur[il]|limiter\.storage_uri", _MAYBE_REDIS, LIMITER),
    (r"options\.(visibility_timeout|priority_steps|queue_order_strategy)", "", BROKER_OPTIONS),
    (r"task_default_priority|(apply_async|task|routes\..*)\.priority", "", PRIORITIES),
    *((default.setting, default.other_value, default.override) for default in REDIS_DEFAULTS),
    (r"", _URL, OTHER_URL),
    (r"(redis|valkey)(_\w+)?[._]host", r"\w", OTHER_HOST),
)
"""Patterns for the end of a setting's dotted name and for its value. The first match applies."""
_COMPILED_SETTINGS: Final = [
    (re.compile(f"({name})$", re.IGNORECASE), re.compile(value, re.IGNORECASE), rule)
    for name, value, rule in _SETTINGS
]
_NAME_CHARS_MAX: Final = 200
"""Bounds the time that the patterns take on a generated file."""

KEYWORDS: Final = (
    "redis", "valkey", "sentinel:", "cache", "broker", "result_backend", "storage_ur", "priority",
    "channel", "backend.client", "q_cluster", *(module.partition(".")[0] for module in _MODULES),
)  # fmt: skip
"""A file without any of these words matches no rule, and need not be parsed."""


def for_module(name: str) -> Rule | None:
    """Return the rule for an import, or for a dotted path in a setting."""
    parts = name[:_NAME_CHARS_MAX].split(".")
    prefixes = (".".join(parts[:end]) for end in range(len(parts), 0, -1))
    return next(filter(None, map(_MODULES.get, prefixes)), None)


def for_backend(name: str) -> Rule | None:
    """Return the rule for the dotted path of a class that is called, or named in a setting."""
    known = for_module(name)
    if known is not None and known.verdict is not WORKS:
        return known
    is_redis = "." in name and REDIS.search(name) and not _HAS_OWN_RULES.match(name)
    return OTHER_BACKEND if is_redis and not name.endswith("Error") else None


def for_call(name: str) -> Rule | None:
    """Return the rule for a call of the function with this fully qualified name."""
    return next((rule for pattern, rule in _CALLS if re.fullmatch(pattern, name)), None)


def for_setting(name: str, value: str) -> Rule | None:
    """Return the rule for a setting such as `CACHES.default.BACKEND`."""
    for names, values, rule in _COMPILED_SETTINGS:
        if values.search(value) and names.search(name[-_NAME_CHARS_MAX:]):
            return rule
    return None

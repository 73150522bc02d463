"""A Django cache backend and session engine on the DSS cache.

    INSTALLED_APPS += ["dss.django"]
    CACHES = {"default": {"BACKEND": "dss.django.DssCache", "LOCATION": "http://127.0.0.1:8021"}}
    SESSION_ENGINE = "dss.django"

Importing this package needs Django.
"""

from dss.client_common import celery_scheme

try:
    from dss.django.cache import DssCache
    from dss.django.sessions import SessionStore
except ModuleNotFoundError as error:
    if (error.name or "").partition(".")[0] not in ("asgiref", "django"):
        raise
    raise ModuleNotFoundError(
        "dss.django needs Django, which is not installed here: pip install django",
        name="django",
    ) from error

__all__ = ["DssCache", "SessionStore"]

celery_scheme.register()

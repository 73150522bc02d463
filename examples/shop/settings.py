"""The settings of Django and Celery. Everything finds the cluster through DSS_ENDPOINTS."""

import os

SECRET_KEY = os.environ.get("SECRET_KEY", "for trying the example only")
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "examples.shop.views"
# A site for browsers also needs Django's CSRF middleware.
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}

INSTALLED_APPS = ["dss.django"]
CACHES = {"default": {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": "shop"}}
SESSION_ENGINE = "dss.django"

CELERY_BROKER_URL = "dss:///shop"
CELERY_RESULT_BACKEND = "dss://"
CELERY_BEAT_SCHEDULER = "dss"
CELERY_BEAT_SCHEDULE = {
    "restock": {"task": "restock", "schedule": float(os.environ.get("RESTOCK_S", "30"))},
}
# With these two settings, a task runs again if its worker dies.
CELERY_TASK_ACKS_LATE = True
CELERY_TASK_REJECT_ON_WORKER_LOST = True

"""A backend for Django's tasks framework, on top of the blocking `Worker`.

    TASKS = {"default": {"BACKEND": "dss.django_tasks.DssBackend"}}

`dss worker dss.django_tasks` runs the tasks.
"""

from importlib.util import find_spec

if not (find_spec("django") and find_spec("django.tasks")):
    raise ModuleNotFoundError(
        "dss.django_tasks needs Django 6 or later: pip install 'django>=6'", name="django.tasks"
    )

from dss.client_common import celery_scheme
from dss.django_tasks.backend import DssBackend
from dss.django_tasks.execution import worker

__all__ = ["DssBackend", "worker"]

celery_scheme.register()

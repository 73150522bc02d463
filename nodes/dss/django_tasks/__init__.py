"""A backend for Django's tasks framework, on top of the blocking `Worker`.

    TASKS = {"default": {"BACKEND": "dss.django_tasks.DssBackend"}}

`dss worker dss.django_tasks` runs the tasks. The framework is `django.tasks` from Django 6 on, and
the package django-tasks before that.
"""

from dss.client_common import celery_scheme
from dss.django_tasks.backend import DssBackend
from dss.django_tasks.execution import worker

__all__ = ["DssBackend", "worker"]

celery_scheme.register()

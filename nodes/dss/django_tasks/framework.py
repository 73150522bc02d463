"""Imports the tasks framework from Django 6 or later, or else from its backport, django-tasks."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

if find_spec("django") and find_spec("django.tasks"):
    _PACKAGE = "django.tasks"
elif find_spec("django_tasks"):
    _PACKAGE = "django_tasks"
else:
    raise ModuleNotFoundError(
        "dss.django_tasks needs Django 6 or later, or an older Django with its backport of the "
        "tasks framework: pip install django-tasks",
        name="django.tasks",
    )

tasks: Final[Any] = import_module(_PACKAGE)
base: Final[Any] = import_module(f"{_PACKAGE}.base")
backends: Final[Any] = import_module(f"{_PACKAGE}.backends.base")
exceptions: Final[Any] = import_module(f"{_PACKAGE}.exceptions")
signals: Final[Any] = import_module(f"{_PACKAGE}.signals")
normalize_json: Final[Any] = import_module(
    "django.utils.json" if _PACKAGE == "django.tasks" else "django_tasks.utils"
).normalize_json

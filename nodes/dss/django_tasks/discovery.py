"""Finds a project's tasks. A name in a message or a result never causes an import."""

import sys
from collections.abc import Iterable
from importlib import import_module
from typing import Any

from django.conf import settings
from django.tasks import base, exceptions
from django.utils.module_loading import autodiscover_modules


def import_task_modules(modules: Iterable[str]) -> None:
    """Import each installed app's `tasks` module, the URLconf with its views, and `modules`."""
    autodiscover_modules("tasks")
    for name in (getattr(settings, "ROOT_URLCONF", None), *modules):
        if name:
            import_module(name)


def imported_tasks() -> dict[str, Any]:
    """Return the tasks that the imported modules define, by their paths."""
    found = {}
    for name, module in list(sys.modules.items()):
        for key, value in list(getattr(module, "__dict__", {}).items()):
            # `isinstance` would evaluate Django's lazy objects.
            if issubclass(type(value), base.Task) and value.module_path == f"{name}.{key}":
                found[value.module_path] = value
    return found


def imported_task(path: str) -> Any:
    """Return the task with this path, or None if no imported module defines it."""
    name, _, key = path.rpartition(".")
    value = getattr(sys.modules.get(name), "__dict__", {}).get(key)
    return value if issubclass(type(value), base.Task) else None


def check_discoverable(task: Any) -> None:
    """Raise the framework's error for an invalid task if no worker can find `task` by its path."""
    path = task.module_path
    found = imported_task(path)
    if found is None or found.module_path != path:
        raise exceptions.InvalidTask(
            f"a worker cannot find this task, because {path} is not the task itself: use @task as "
            "the outermost decorator of a module-level function"
        )

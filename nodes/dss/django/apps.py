"""The entry for INSTALLED_APPS, which loads this package before Django runs its system checks."""

from __future__ import annotations

import sys
from importlib import import_module

from django.apps import AppConfig


class DssConfig(AppConfig):  # type: ignore[misc] # Django has no types
    name = "dss.django"
    label = "dss"
    verbose_name = "DSS"

    def ready(self) -> None:
        """Load the transport at startup, so that the first request to send a task need not."""
        if "celery" in sys.modules:
            import_module("dss.celery")

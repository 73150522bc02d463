"""The entry for INSTALLED_APPS, which loads this package before Django runs its system checks."""

import sys
from importlib import import_module

from django.apps import AppConfig

from dss.django.checks import refuse_shared_keys


class DssConfig(AppConfig):  # type: ignore[misc] # Django has no types
    name = "dss.django"
    label = "dss"
    verbose_name = "DSS"

    def ready(self) -> None:
        """Refuse unsafe settings, and load the transport before the first request needs it."""
        refuse_shared_keys()
        if "celery" in sys.modules:
            import_module("dss.celery")

"""The entry for INSTALLED_APPS, which loads this package before Django runs its system checks."""

from __future__ import annotations

from django.apps import AppConfig


class DssConfig(AppConfig):  # type: ignore[misc] # Django has no types
    name = "dss.django"
    label = "dss"
    verbose_name = "DSS"

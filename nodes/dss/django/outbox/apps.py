"""The entry for INSTALLED_APPS, which adds the outbox's table."""

from __future__ import annotations

from django.apps import AppConfig


class OutboxConfig(AppConfig):  # type: ignore[misc] # Django has no types
    name = "dss.django.outbox"
    label = "dss_outbox"
    verbose_name = "DSS outbox"

"""The entry for INSTALLED_APPS, which adds the outbox's table."""

from __future__ import annotations

from typing import Any, Final

from django.apps import AppConfig
from django.conf import settings
from django.core import checks

_LOCKING_MODES: Final = ("IMMEDIATE", "EXCLUSIVE")


def check_sqlite(**_: Any) -> list[Any]:
    """Warn about SQLite transactions that fail at once if the relay writes at the same time."""
    return [
        checks.Warning(
            f"A transaction of the database {alias!r} can fail with 'database is locked' while a "
            "worker relays the outbox.",
            hint='Add "transaction_mode": "IMMEDIATE" to its OPTIONS, which needs Django 5.1.',
            id="dss_outbox.W001",
        )
        for alias, database in settings.DATABASES.items()
        if "sqlite" in database.get("ENGINE", "")
        and str(database.get("OPTIONS", {}).get("transaction_mode")).upper() not in _LOCKING_MODES
    ]


class OutboxConfig(AppConfig):  # type: ignore[misc] # Django has no types
    name = "dss.django.outbox"
    label = "dss_outbox"
    verbose_name = "DSS outbox"

    def ready(self) -> None:
        checks.register(check_sqlite)

"""The entry for INSTALLED_APPS, which adds the outbox's table."""

from typing import Any, Final

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.db import router

_LOCKING_MODES: Final = ("IMMEDIATE", "EXCLUSIVE")


def check_sqlite(**_: Any) -> list[Any]:
    """Refuse SQLite transactions that fail at once if the relay writes at the same time."""
    return [
        checks.Error(
            f"A transaction of the database {alias!r} can fail with 'database is locked' while a "
            "worker relays the outbox.",
            hint='Add "transaction_mode": "IMMEDIATE" to its OPTIONS. '
            "If no outbox uses this database, add the check to SILENCED_SYSTEM_CHECKS.",
            id="dss_outbox.E001",
        )
        for alias, database in settings.DATABASES.items()
        if "sqlite" in database.get("ENGINE", "")
        and str(database.get("OPTIONS", {}).get("transaction_mode")).upper() not in _LOCKING_MODES
        and router.allow_migrate(alias, OutboxConfig.label, model_name="outboxrow")
    ]


class OutboxConfig(AppConfig):  # type: ignore[misc] # Django has no types
    name = "dss.django.outbox"
    label = "dss_outbox"
    verbose_name = "DSS outbox"

    def ready(self) -> None:
        checks.register(check_sqlite)

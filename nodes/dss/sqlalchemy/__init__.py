"""A transactional outbox for SQLAlchemy, blocking or asyncio. docs/guides/outbox.md describes it.

Importing this package needs SQLAlchemy.
"""

try:
    from dss.sqlalchemy.outbox import Outbox
    from dss.sqlalchemy.schema import outbox_table
except ModuleNotFoundError as error:
    if error.name != "sqlalchemy":
        raise
    raise ModuleNotFoundError(
        "dss.sqlalchemy needs SQLAlchemy 2, which is not installed here: pip install sqlalchemy",
        name="sqlalchemy",
    ) from error

__all__ = ["Outbox", "outbox_table"]

"""The outbox's table, as Alembic and `create_all` see it."""

from sqlalchemy import BigInteger, Column, Index, Integer, LargeBinary, MetaData, String, Table
from sqlalchemy.dialects import mysql

from dss.base.errors import Invalid
from dss.base.limits import NAME_BYTES_MAX
from dss.client.worker.outbox.table import ERROR_CHARS_MAX


def outbox_table(metadata: MetaData, name: str = "dss_outbox", schema: str | None = None) -> Table:
    """Define an outbox's table. Call this beside your models, so that Alembic finds the table.

    Example:
        from sqlalchemy import MetaData

        table = outbox_table(MetaData())
    """
    if not isinstance(metadata, MetaData):
        raise Invalid(f"outbox_table takes a MetaData, such as Base.metadata, not {metadata!r:.60}")
    if not (name.isidentifier() and len(name) <= 50):
        raise Invalid(f"a table's name has up to 50 letters, digits and _, not {name!r:.60}")
    return Table(
        name,
        metadata,
        # SQLite increments only a key whose type is INTEGER.
        Column("seq", BigInteger().with_variant(Integer(), "sqlite"), primary_key=True),
        Column("id", String(32), nullable=False),
        Column("queue", String(NAME_BYTES_MAX), nullable=False),
        Column("state", String(16), nullable=False),
        Column("created_ms", BigInteger(), nullable=False),
        Column("due_ms", BigInteger(), nullable=False),
        Column("keep_ms", BigInteger(), nullable=False),
        Column("message_id", String(32)),
        Column("error", String(ERROR_CHARS_MAX)),
        # MySQL's plain BLOB holds only 64 KiB.
        Column("message", LargeBinary().with_variant(mysql.LONGBLOB(), "mysql", "mariadb")),
        Index(f"{name}_id", "id", unique=True),
        Index(f"{name}_due", "state", "due_ms", "seq"),
        schema=schema,
        mysql_engine="InnoDB",
        mysql_charset="utf8mb4",
    )

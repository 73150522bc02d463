"""The engine and the tables, including the two that DSS uses."""

import os
from datetime import date
from uuid import UUID, uuid4

from sqlalchemy import BigInteger, Column, String, Table, Text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from dss.sqlalchemy import outbox_table

engine = create_async_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
sessions = async_sessionmaker(engine, expire_on_commit=False)


class Base(DeclarativeBase):
    pass


class Sale(Base):
    __tablename__ = "sales"

    id: Mapped[int] = mapped_column(primary_key=True)
    region: Mapped[str]
    day: Mapped[date]
    cents: Mapped[int | None]


class Report(Base):
    __tablename__ = "reports"

    id: Mapped[UUID] = mapped_column(primary_key=True, default=uuid4)
    title: Mapped[str]
    year: Mapped[int]
    region: Mapped[str | None]
    nightly: Mapped[bool]
    csv: Mapped[str | None] = mapped_column(Text)
    task_id: Mapped[str]
    """The id of the latest build that a user has requested."""


outbox_rows = outbox_table(Base.metadata)

# The table of SqlGuard. Alembic would drop it if it were missing from the metadata.
fences = Table(
    "dss_fences",
    Base.metadata,
    Column("name", String(256), primary_key=True),
    Column("token", BigInteger, nullable=False),
    Column("uses", BigInteger, nullable=False),
)

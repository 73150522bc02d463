"""Runs Alembic's migrations on the application's engine."""

import asyncio

from alembic import context
from sqlalchemy import Connection

from app.database import Base, engine


def migrate(connection: Connection) -> None:
    context.configure(connection, target_metadata=Base.metadata)
    context.run_migrations()


async def main() -> None:
    try:
        async with engine.begin() as connection:
            await connection.run_sync(migrate)
    finally:
        await engine.dispose()


asyncio.run(main())

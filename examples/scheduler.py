"""A scheduler that runs as several instances, of which only the elected leader does the work.

The job records one row per interval in a SQLite database. The write is fenced: if the leader is
paused and replaced, the database rejects what the old leader writes when it resumes.
"""

import argparse
import asyncio
import logging
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path

from dss.client import DssError, connect
from dss.guards import SqlGuard, StaleToken

log = logging.getLogger("scheduler")
fence = SqlGuard(paramstyle=sqlite3.paramstyle)


def create_tables(database: Path) -> None:
    with closing(sqlite3.connect(database)) as connection, connection:
        fence.create(connection.cursor())
        connection.execute(
            "CREATE TABLE IF NOT EXISTS runs (period INTEGER PRIMARY KEY, leader TEXT, token INT)"
        )


def run_job(database: Path, election: str, token: int, leader: str, period: int) -> None:
    """Run the job for one period, unless an earlier leader has already done so.

    Raises:
        StaleToken: a newer leader has written to the database. Nothing was changed.
    """
    with closing(sqlite3.connect(database)) as connection, connection:
        cursor = connection.cursor()
        fence.check(cursor, election, token)  # in the same transaction as the write
        cursor.execute("INSERT OR IGNORE INTO runs VALUES (?, ?, ?)", (period, leader, token))
        inserted = cursor.rowcount == 1
    if inserted:
        log.info("ran the job for period %d", period)


async def schedule(name: str, database: Path, election: str, interval_s: float, ttl_s: int) -> None:
    """Campaign for the leadership, run the job while leading, and campaign again after a loss."""
    async with connect(name=name) as client:
        while True:
            log.info("waiting for the leadership")
            try:
                # guard() cancels the block and raises LockLost if the leadership may be lost.
                async with client.election(election, ttl=ttl_s) as leader, leader.guard():
                    log.info("elected with fencing token %d", leader.token)
                    while True:
                        period = int(time.time() // interval_s)
                        await asyncio.to_thread(
                            run_job, database, election, leader.token, name, period
                        )
                        await asyncio.sleep((period + 1) * interval_s - time.time())
            except (DssError, StaleToken) as error:
                log.warning("not the leader: %s", error)
                await asyncio.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the name of this instance")
    parser.add_argument("--database", type=Path, default=Path("scheduler.db"))
    parser.add_argument("--election", default="scheduler", help="the name of the election")
    parser.add_argument("--interval", type=float, default=2, help="seconds between runs")
    parser.add_argument("--ttl", type=int, default=5, help="seconds to replace a dead leader")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    create_tables(args.database)
    with suppress(KeyboardInterrupt):
        asyncio.run(schedule(args.name, args.database, args.election, args.interval, args.ttl))


if __name__ == "__main__":
    main()

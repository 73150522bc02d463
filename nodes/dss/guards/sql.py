"""A guard for SQL databases: checks the fencing token in the same transaction as the writes.

It works with any DB-API 2.0 driver, without importing one.
"""

from __future__ import annotations

from typing import Final

from dss.guards.databases import Cursor, Database, database_of, in_transaction
from dss.guards.tokens import StaleToken, check_mode

_PLACEHOLDERS: Final = {"qmark": "?", "format": "%s", "pyformat": "%s"}


_IGNORE_DUPLICATE: Final = {
    Database.POSTGRES: " ON CONFLICT DO NOTHING",
    Database.MYSQL: " ON DUPLICATE KEY UPDATE uses = uses",
}
"""Maps each kind of database to the clause that makes an INSERT skip an existing row. Two lock
holders may race to insert the row that stores a lock's fencing token. SQLite needs no clause,
because it allows only one writer at a time.
"""
_NO_TRANSACTION: Final = (
    "no transaction is open: the connection commits each statement by itself, so an older holder "
    "could write between this check and your writes. Put both into one transaction: turn "
    "autocommit off, or begin one first (psycopg: `with connection.transaction():`, Django: "
    "`with transaction.atomic():`, else BEGIN)"
)


class SqlGuard:
    """Rejects stale fencing tokens inside the caller's own transaction.

    The check locks the token's row until the transaction ends. A newer holder's check therefore
    waits for an older holder's writes to finish, and no older holder can write afterwards.

    Args:
        table: the name of the table that stores the tokens. Call `create` to create the table. The
            default is `dss_fences`, or `dss_shared_fences` if `shared` is True.
        paramstyle: the driver's parameter style: `qmark` (sqlite3), `format` or `pyformat`
            (psycopg, PyMySQL).
        shared: True to also accept the tokens of shared (read) locks, with `mode="shared"`. All
            guards of one lock must use the same setting. Each check locks the row, so even readers'
            transactions run one at a time.

    Example:
        database = sqlite3.connect(":memory:")
        guard = SqlGuard(paramstyle=sqlite3.paramstyle)
        guard.create(database.cursor())
        with database:
            guard.check(database.cursor(), "orders/42", 7)
        database.close()
    """

    def __init__(self, table: str = "", *, paramstyle: str = "qmark", shared: bool = False) -> None:
        table = table or ("dss_shared_fences" if shared else "dss_fences")
        if not all(part.isidentifier() for part in table.split(".")):
            raise ValueError(f"not a table's name: {table!r}")
        if paramstyle not in _PLACEHOLDERS:
            raise ValueError(f"paramstyle is one of {', '.join(_PLACEHOLDERS)}, not {paramstyle!r}")
        self._shared = shared
        mark = _PLACEHOLDERS[paramstyle]
        exclusive_column = "alone BIGINT NOT NULL, " if shared else ""
        self._create = (
            f"CREATE TABLE IF NOT EXISTS {table} (name {{text}}(256) PRIMARY KEY, "
            f"token BIGINT NOT NULL, {exclusive_column}uses BIGINT NOT NULL)"
        )
        # S608 does not apply: the table name was validated above, and the rest is constant.
        # `uses` is incremented every time, because some databases count only changed rows.
        set_exclusive = f", alone = {mark}" if shared else ""
        self._update_exclusive = (
            f"UPDATE {table} SET token = {mark}{set_exclusive}, uses = uses + 1 "  # noqa: S608
            f"WHERE name = {mark} AND token <= {mark}"
        )
        self._update_shared = (
            f"UPDATE {table} SET token = CASE WHEN token < {mark} THEN {mark} ELSE token END, "  # noqa: S608
            f"uses = uses + 1 WHERE name = {mark} AND alone <= {mark}"
        )
        seen, zeros = ("token, alone", "0, 0") if shared else ("token", "0")
        self._select = f"SELECT {seen} FROM {table} WHERE name = {mark}"  # noqa: S608
        self._insert = f"INSERT INTO {table} (name, {seen}, uses) VALUES ({mark}, {zeros}, 0)"  # noqa: S608

    def create(self, cursor: Cursor) -> None:
        """Create the SQL table for fencing tokens if it is missing. Concurrent calls are safe."""
        database = database_of(cursor)
        # MySQL's default collation would treat `orders/a` and `orders/A` as the same name.
        sql = self._create.format(text="VARBINARY" if database is Database.MYSQL else "VARCHAR")
        if database is Database.POSTGRES:  # IF NOT EXISTS does not see a concurrent CREATE
            race_errors = "duplicate_object OR duplicate_table OR unique_violation"
            sql = f"DO $$ BEGIN {sql}; EXCEPTION WHEN {race_errors} THEN NULL; END $$"
        cursor.execute(sql)

    def check(self, cursor: Cursor, name: str, token: int, mode: str = "exclusive") -> None:
        """Check and record `token`. Call this in the transaction, before its other statements.

        Args:
            mode: `exclusive` for a writer, or `shared` for a reader (requires `shared=True`).

        Raises:
            StaleToken: a newer token has been seen. The caller must roll back.
            ValueError: no transaction is open. Not every driver can detect this.
        """
        reads = check_mode(mode)
        if reads and not self._shared:
            raise ValueError("mode='shared' requires SqlGuard(…, shared=True)")
        update = self._update_shared if reads else self._update_exclusive
        values = (token, token, name, token) if self._shared else (token, name, token)
        insert = self._insert + _IGNORE_DUPLICATE.get(database_of(cursor), "")
        if database_of(cursor) is Database.MYSQL:
            # Insert first. An UPDATE that matches no row takes a gap lock, and transactions that
            # hold the same gap lock deadlock when they try to insert.
            cursor.execute(insert, (name,))
        while True:
            cursor.execute(update, values)
            if cursor.rowcount == 1:
                break
            cursor.execute(self._select, (name,))
            row = cursor.fetchone()
            if row is None:
                cursor.execute(insert, (name,))
            elif row[1 if reads else 0] > token:
                raise StaleToken(name, token, int(row[1 if reads else 0]))
            # Otherwise another transaction inserted the row after the UPDATE ran, so retry.
        if in_transaction(cursor) is False:
            raise ValueError(_NO_TRANSACTION)

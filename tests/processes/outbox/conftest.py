"""One server of each database for a module, and an empty database on it for each test."""

from contextlib import ExitStack
from functools import cache
from uuid import uuid4

import pytest
import sqlalchemy as sa
from psycopg.conninfo import conninfo_to_dict

from helpers.processes.sql_servers import mariadb_server, mysql_server, postgres_server


@pytest.fixture(scope="module")
def server_url():
    with ExitStack() as stack:

        @cache
        def start(backend, is_oracle=False):
            if backend == "postgresql":
                host = conninfo_to_dict(stack.enter_context(postgres_server()))["host"]
                return sa.URL.create(backend, "postgres", database="postgres", query={"host": host})
            server = mysql_server() if is_oracle else mariadb_server()
            path = stack.enter_context(server)["unix_socket"]
            return sa.URL.create(backend, "root", database="test", query={"unix_socket": path})

        yield start


@pytest.fixture
def new_database(server_url, tmp_path):
    """Return a function that creates a database for a driver, and returns its URL.

    A driver for MySQL gets MariaDB, unless `is_oracle` is set.
    """

    def create(driver, is_oracle=False):
        backend, name = driver.partition("+")[0], f"db{uuid4().hex}"
        if backend == "sqlite":
            return f"{driver}:///{tmp_path / name}"
        server = server_url(backend, is_oracle)
        url = server.set(drivername=f"{backend}+{'pymysql' if backend == 'mysql' else 'psycopg'}")
        engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
        with engine.connect() as connection:
            connection.exec_driver_sql(f"CREATE DATABASE {name}")
        return server.set(drivername=driver, database=name).render_as_string()

    return create

"""The outbox's rules, in generated combinations of an application's database setup.

1. A send writes to the table that the relay reads, on the caller's connection alone.
2. The application cannot tell that a relay runs.
3. A task behaves like a direct send, whichever process relays it.
4. The relay recovers with its database.

`outbox_setups.py` has the combinations, and `outbox_rules.py` the checks.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from outbox_setups import covering_setups

from helpers.processes.dss_up import environment
from helpers.processes.sql_servers import server_program

pytestmark = pytest.mark.slow
HERE = Path(__file__).parent


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("setup", covering_setups(), ids="-".join)
def test_setup__keeps_all_rules(cluster, new_database, setup, tmp_path):
    driver = setup.driver.replace("mariadb", "mysql")
    urls = [new_database(driver, is_oracle=setup.server == "mysql") for _ in range(2)]
    if setup.pool == "pgbouncer":
        server_program("pgbouncer", "pgbouncer")  # This skips the test if it is missing.
    env = environment() | {
        "DSS_ENDPOINTS": cluster.endpoints(),
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    done = subprocess.run(
        [sys.executable, HERE / "outbox_rules.py", *urls, *setup],
        cwd=tmp_path, env=env, capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr

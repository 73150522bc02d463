"""The commands that start nodes obey the settings that protect data, or refuse to start."""

import json
import ssl
from pathlib import Path
from urllib.request import urlopen

import pytest

from helpers.inputs.config_examples import good
from helpers.marks import linux_only
from helpers.processes.dss_up import Cluster, dss
from helpers.processes.redis_server import RedisProcess

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_reachable_address_without_tokens__every_command_names_the_same_opt_out(tmp_path):
    env = good(BIND_HOST="0.0.0.0", DATA_DIR=str(tmp_path / "data"))
    refusals = [dss(*command.split(), env=env) for command in ("node", "serve", "config check")]
    assert {each.returncode for each in refusals} == {78}
    assert all("set NO_AUTH=1 or add --no-auth" in each.stderr for each in refusals)
    assert not (tmp_path / "data").exists()
    assert dss("config", "check", "--no-auth", env=env).returncode == 0
    assert dss("config", "check", env=env | {"NO_AUTH": "1"}).returncode == 0
    # With the opt-out, only this other problem keeps the node from starting.
    other = dss("node", "--no-auth", env=env | {"PARTITIONS": "0"})
    assert [line.split(":")[0] for line in other.stderr.splitlines()] == ["PARTITIONS"]


@linux_only
def test_up__obeys_memory_url_file_and_tls_without_a_secret_on_a_command_line(tmp_path):
    with RedisProcess(tmp_path, ["--appendonly", "yes", "--appendfsync", "always"]) as redis:
        redis.call("ACL", "SETUSER", "dss", "on", ">hunter2", "~*", "&*", "+@all")
        file = tmp_path / "url"
        file.write_text(f"redis://dss:hunter2@127.0.0.1:{redis.port}/0")
        env = {"MEMORY_URL_FILE": str(file), "TLS": "require"}
        cluster = Cluster(tmp_path / "data", (1, 1, 1), env)
        try:
            cluster.start()
            trust = ssl.create_default_context(cafile=tmp_path / "data/tls/ca.crt")
            url = cluster.url("cache-1").replace("http:", "https:")
            with urlopen(f"{url}/v1/cache:stats", context=trust) as response:
                assert json.load(response)["memory"] == "redis"
            assert "ignores" not in str(cluster.lines)
            assert "hunter2" not in str(cluster.lines)
            for pid in (cluster.process.pid, *map(cluster.pid, cluster.all_names())):
                assert b"hunter2" not in Path(f"/proc/{pid}/cmdline").read_bytes()
        finally:
            cluster.stop()

"""A real Prometheus server for tests."""

import subprocess
from contextlib import contextmanager, suppress
from urllib.parse import urlencode

import yaml

from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until
from tools.cluster.http import http


class Prometheus:
    def __init__(self, port):
        self.url = f"http://127.0.0.1:{port}"

    def get(self, path, parameters):
        response = http("GET", f"{self.url}/api/v1/{path}?{urlencode(parameters)}")
        assert response.status == 200, f"{parameters}: {response.body!r}"
        return response.json["data"]

    def query(self, expr):
        """Return the (labels, value) pairs of an instant query, without those that are NaN."""
        found = self.get("query", {"query": expr})["result"]
        return [
            (row["metric"], float(row["value"][1])) for row in found if row["value"][1] != "NaN"
        ]

    def label_values(self, series, label):
        return self.get(f"label/{label}/values", {"match[]": series})

    def is_ready(self):
        with suppress(OSError):
            return http("GET", f"{self.url}/-/ready").status == 200
        return False


@contextmanager
def prometheus_server(folder, jobs, rules):
    """Run a Prometheus that scrapes `jobs` and evaluates `rules` every two seconds."""
    folder.mkdir()
    config = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": jobs,
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    (folder / "rules.yml").write_text(yaml.safe_dump(rules))
    port = free_port()
    command = [
        "prometheus",
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    log = folder / "log"
    with log.open("w") as output, subprocess.Popen(command, stderr=output) as process:
        try:
            server = Prometheus(port)
            wait_until("Prometheus starts", lambda: process.poll() is not None or server.is_ready())
            assert process.poll() is None, log.read_text()
            yield server
        finally:
            process.kill()

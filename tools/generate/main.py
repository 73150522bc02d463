"""The command `python -m tools.generate [--check] [--root DIR]`.

Writes every generated file that is out of date. With `--check`, lists those files instead.

Exit codes: 0 on success, 1 if `--check` found a stale file, 2 for a usage error.
"""

import argparse
import sys
from pathlib import Path

from dss.base.errors import EXIT_FAILED, EXIT_USAGE
from dss.deploy.model import DSSCluster
from dss.deploy.monitoring.render_grafana import render_dashboards
from dss.deploy.monitoring.render_prometheus import (
    ScrapeTls,
    render_dashboard_provider,
    render_datasource,
    render_prometheus,
    render_rules,
)
from tools.generate.crd.resources import render_queue_defaults
from tools.generate.render_chart import chart_files
from tools.generate.render_cli import render_cli_page
from tools.generate.render_compose import (
    GUARD_FILE,
    TLS_MOUNT,
    render_compose,
    render_compose_guard,
    render_compose_root,
    render_compose_tls,
)
from tools.generate.render_env import render_configuration_page, render_env
from tools.generate.render_fields import render_fields_page, render_resources_page
from tools.generate.render_limits import render_limits_page
from tools.generate.render_manifests import manifest_files
from tools.generate.render_metrics import render_metrics_page
from tools.generate.render_python import render_python_page
from tools.generate.render_routes import render_routes_page
from tools.generate.render_runbook import render_runbook, render_runbook_links


def generated_files(cluster: DSSCluster) -> dict[str, str]:
    """Return the text of every generated file, keyed by its path in the repository."""
    return (
        {
            ".env.example": render_env(cluster),
            "compose.yaml": render_compose_root(cluster),
            "docker/docker-compose.yml": render_compose(cluster),
            f"docker/{GUARD_FILE}": render_compose_guard(),
            "docker/prometheus/prometheus.yml": render_prometheus(cluster),
            "docker/docker-compose.tls.yml": render_compose_tls(cluster),
            "docker/prometheus/prometheus-tls.yml": render_prometheus(
                cluster, tls=ScrapeTls(f"{TLS_MOUNT}/ca.crt")
            ),
            "docker/prometheus/rules.yml": render_rules(cluster),
            "docker/grafana/provisioning/datasources/prometheus.yml": render_datasource(),
            "docker/grafana/provisioning/dashboards/dss.yml": render_dashboard_provider(),
            "nodes/dss/deploy/queue_defaults.py": render_queue_defaults(),
            "docs/operations/runbook.md": render_runbook_links(cluster),
            "docs/reference/runbook.md": render_runbook(cluster),
            "docs/reference/cli.md": render_cli_page(),
            "docs/reference/routes.md": render_routes_page(),
            # The release compatibility check reads the variables from this path.
            "docs/configuration.md": render_configuration_page(),
            "docs/reference/dsscluster.md": render_fields_page(),
            "docs/reference/dssqueue-dssuser.md": render_resources_page(),
            "docs/reference/limits.md": render_limits_page(),
            "docs/reference/metrics.md": render_metrics_page(),
            "docs/reference/python.md": render_python_page(),
        }
        | {f"docker/grafana/dashboards/{name}": text for name, text in render_dashboards().items()}
        | manifest_files()
        | chart_files()
    )


def stale_files(root: Path, files: dict[str, str]) -> list[str]:
    """Return the paths in `files` that are missing under `root` or have different content."""
    stale = []
    for path, text in files.items():
        file = root / path
        if not file.is_file() or file.read_bytes() != text.encode():
            stale.append(path)
    return stale


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.generate")
    parser.add_argument("--check", action="store_true", help="only exit with 1 if a file is stale")
    parser.add_argument("--root", type=Path, default=Path(), help="the repository (default: .)")
    options = parser.parse_args(argv)
    if not (options.root / "pyproject.toml").is_file():
        print(f"{options.root.absolute()}: expected the repository's root", file=sys.stderr)
        return EXIT_USAGE
    files = generated_files(DSSCluster())
    stale = stale_files(options.root, files)
    if options.check:
        for path in stale:
            print(f"{path}: stale. Run: make generate", file=sys.stderr)
        return EXIT_FAILED if stale else 0
    for path in stale:
        file = options.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(files[path], encoding="utf-8")
        print(f"wrote {path}")
    return 0

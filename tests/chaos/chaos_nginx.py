"""nginx in front of a local cluster, with the configuration that the manual shows."""

import os
import re
import shutil
from pathlib import Path

from helpers.inputs.tls_files import shared_settings
from helpers.manual.examples import ROOT
from tools.cluster.local import LocalCluster

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")


def nginx_command(cluster: LocalCluster, port: int, folder: Path) -> list[str]:
    """Write the configuration to `folder`, and return the command that runs it in one process."""
    assert NGINX, "the failure matrix needs nginx: apt-get install nginx-light"
    page = (ROOT / "docs/operations/security.md").read_text()
    (server,) = re.findall(r"```nginx\n(.*?)```", page, re.DOTALL)
    # The local upstream groups replace those of the example, but keep its servers' parameters.
    parameters = "".join(re.findall(r"server \S+:\d+(.*?);", server)[:1])
    server = re.sub(r"upstream \w+ \{.*?\}", "", server, flags=re.DOTALL)
    files = shared_settings("lock-1")  # any certificate for 127.0.0.1
    for shown, local in {
        "listen 443": f"listen 127.0.0.1:{port}",
        "/etc/dss/tls.crt": files["TLS_CERT_FILE"],
        "/etc/dss/tls.key": files["TLS_KEY_FILE"],
    }.items():
        assert shown in server, f"the manual's nginx example no longer has {shown!r}"
        server = server.replace(shown, local)
    lines = ["daemon off;", "master_process off;", "pid nginx.pid;", "events {}", "http {"]
    for module in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"):
        lines.append(f"{module}_temp_path nginx-{module};")
    for role in cluster.counts:
        servers = (
            f"server 127.0.0.1:{cluster.port(name)}{parameters};" for name in cluster.names(role)
        )
        lines += [f"upstream {role}_nodes {{", *servers, "}"]
    (folder / "nginx.conf").write_text("\n".join([*lines, "access_log off;", server, "}"]))
    return [NGINX, "-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]

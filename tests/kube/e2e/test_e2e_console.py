"""`kubectl dss ui`, on the demo cluster."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.kube


@pytest.mark.smoke
def test_ui__serves_the_console_on_the_printed_url(demo) -> None:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    with subprocess.Popen(
        ["kubectl", "dss", "-n", demo.namespace, "-c", demo.name, "ui", "--no-open"],
        env=os.environ | {"PATH": path}, stdout=subprocess.PIPE, text=True,
    ) as process:  # fmt: skip
        try:
            url = re.search(r"http://\S+/ui", process.stdout.readline())[0]
            assert "tokens viewer" in process.stdout.readline()
            page = http("GET", url)
            assert page.status == 200
            assert b"<html" in page.body
            api, token = url.replace("/ui", "/v1/cluster"), demo.secret("tokens")["viewer"]
            wait_until(
                "the viewer is accepted", lambda: http("GET", api, token=token).status == 200
            )
        finally:
            process.terminate()
    assert process.returncode == 0

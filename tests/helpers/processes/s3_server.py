"""A real S3 server for tests: SeaweedFS on 127.0.0.1, with signature checks and no telemetry."""

import contextlib
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from botocore.session import Session

from helpers.processes.free_ports import free_port
from helpers.processes.openssl_ca import OpensslCa

BUCKET = "backups"
KEY, SECRET = "test-key", "test-secret"
READY_S = 120


@contextlib.contextmanager
def s3_server(folder: Path, ca: OpensslCa | None = None) -> Iterator[dict[str, str]]:
    """Run a server that has BUCKET, and yield the AWS environment variables that point to it.

    With `ca`, the server accepts only HTTPS, with a certificate from that CA.
    """
    if shutil.which("weed") is None:
        pytest.skip("needs SeaweedFS: weed")
    keys = [{"accessKey": KEY, "secretKey": SECRET}]
    users = folder / "users.json"
    users.write_text(
        json.dumps({"identities": [{"name": "test", "credentials": keys, "actions": ["Admin"]}]})
    )
    parts = ("master", "volume", "filer", "s3")
    ports = {f"{part}.{kind}": free_port() for part in parts for kind in ("port", "port.grpc")}
    command = [
        "weed", "-logtostderr", "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1",
        "-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=1024",
        "-volume.max=32", "-volume.minFreeSpace=0", "-s3.port.iceberg=0", f"-dir={folder}",
        f"-s3.config={users}", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]  # fmt: skip
    variables = {
        "AWS_ENDPOINT_URL": f"{'https' if ca else 'http'}://127.0.0.1:{ports['s3.port']}",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
    }
    if ca:
        certificate, key = ca.issue("s3", "IP:127.0.0.1")
        command += [f"-s3.cert.file={certificate}", f"-s3.key.file={key}"]
        variables["AWS_CA_BUNDLE"] = str(ca.bundle)
    log = folder / "log"
    with (
        log.open("w") as out,
        subprocess.Popen(command, cwd=folder, stdout=out, stderr=out) as process,
    ):
        try:
            _make_bucket(variables, process, log)
            yield variables
        finally:
            process.kill()
            for part in parts:  # SeaweedFS has no option for the location of these sockets
                socket = f"/tmp/seaweedfs-{part}-grpc-{ports[f'{part}.port.grpc']}.sock"
                Path(socket).unlink(missing_ok=True)


def _make_bucket(variables: dict[str, str], process: subprocess.Popen[bytes], log: Path) -> None:
    config = Config(defaults_mode="standard", retries={"total_max_attempts": 1}, proxies={})
    client = Session().create_client(
        "s3", "us-east-1", endpoint_url=variables["AWS_ENDPOINT_URL"], aws_access_key_id=KEY,
        aws_secret_access_key=SECRET, verify=variables.get("AWS_CA_BUNDLE"), config=config,
    )  # fmt: skip
    deadline = time.monotonic() + READY_S
    with contextlib.closing(client):
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(BotoCoreError, ClientError):
                if not client.list_buckets()["Buckets"]:
                    client.create_bucket(Bucket=BUCKET)
                client.put_object(Bucket=BUCKET, Key="ready", Body=b"ready")
                return
            time.sleep(0.1)
    raise AssertionError(f"the S3 server does not serve:\n{log.read_text()[-3_000:]}")

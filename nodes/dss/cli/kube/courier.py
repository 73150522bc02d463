"""Copies a backup from its PVC to the nodes of a new cluster (see dss.deploy.kube.restore).

    python -m dss.cli.kube.courier serve FOLDER    in the one pod that mounts the PVC
    python -m dss.cli.kube.courier restore URL     in each node's init container

Like `dss restore`, the second command takes `--no-require-complete`.

Both sides read CLUSTER_SECRET_FILE, and the server only accepts clients that know the secret. A
node downloads one file at a time, verifies it, and writes it directly to its own volume. A restore
therefore needs no ephemeral storage, and resumes when the init container restarts. If the
cluster has TLS, both sides use the files that the nodes' TLS_* variables name.
"""

import asyncio
import hmac
import os
import ssl
import sys
import time
from http import HTTPStatus
from pathlib import Path
from typing import Final, cast
from urllib.parse import urlencode

from aiohttp import web

from dss.base.errors import EXIT_FAILED, DssError, StorageFailed
from dss.base.limits import BACKUP_IDLE_MS_MAX
from dss.cli.backup.commands import restore_node
from dss.cli.backup.listing import summarize
from dss.cli.common.http import CliError, HttpClient, Problem
from dss.deploy.model import HTTP_PORT
from dss.server.backup.listing import find_backups
from dss.server.backup.locations import Folder, Location
from dss.server.config.config import load_node_config
from dss.server.storage.manifest import MANIFEST_NAME

ATTEMPTS_MAX: Final = 30
"""How many times to try a file's download, since the server pod may still be starting.

After that the init container fails, so that the pod's status shows what it is waiting for.
"""
RETRY_DELAY_S: Final = 1.0


def application(folder: Path, secret: bytes) -> web.Application:
    """Build the backup's HTTP server. `GET /files?name=…` returns one file."""

    async def healthz(request: web.Request) -> web.Response:
        return web.Response()

    async def files(request: web.Request) -> web.StreamResponse:
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if not hmac.compare_digest(given, f"Bearer {_token(secret)}".encode()):
            message = "wrong secret: this backup is for another cluster"
            return _problem(HTTPStatus.UNAUTHORIZED, message)
        name = request.query.get("name", "")
        if Path(name).name == name and await asyncio.to_thread((folder / name).is_file):
            return web.FileResponse(folder / name)
        if name == MANIFEST_NAME:
            message = await asyncio.to_thread(_without_manifest, Folder(folder))
        else:
            message = f"{folder}/{name} is missing: use another backup"
        return _problem(HTTPStatus.NOT_FOUND, message)

    app = web.Application()
    app.add_routes([web.get("/healthz", healthz), web.get("/files", files)])
    return app


def _without_manifest(folder: Folder) -> str:
    """Explain why the served folder is no backup, and name the backups in it."""
    try:
        return f"spec.restoreFrom: {summarize(folder, find_backups(folder))}"
    except StorageFailed as error:
        return f"spec.restoreFrom: {error.message}"


def _problem(status: HTTPStatus, message: str) -> web.Response:
    return web.json_response({"detail": message}, status=status)


def _token(secret: bytes) -> str:
    """Derive a bearer token for the backup download from the cluster secret.

    The secret itself is not sent, because an eavesdropper could use it to impersonate a node.
    """
    return hmac.new(secret, b"dss restore", "sha256").hexdigest()


class ServedBackup:
    """The backup that `application` serves. It has the part of `Location` that a restore uses."""

    def __init__(self, url: str, secret: bytes) -> None:
        self.address = url
        self._client = HttpClient([url], _token(secret), ca_file=os.environ.get("TLS_CA_FILE"))

    def read(self, name: str) -> bytes:
        """Download a file, with retries. Raise StorageFailed if it is missing or unreachable."""
        path = f"/files?{urlencode({'name': name})}"
        for _ in range(ATTEMPTS_MAX):
            try:
                response = self._client.get_from(self.address, path, BACKUP_IDLE_MS_MAX / 1_000)
            except Problem as problem:
                raise StorageFailed(str(problem)) from problem
            if response is not None:
                return response.body
            time.sleep(RETRY_DELAY_S)
        raise StorageFailed(
            f"the pod that mounts the backup's PVC is not responding at {self.address}"
        )


def restore(url: str, secret: bytes, *, require_complete: bool = True) -> int:
    """Restore the backup at `url` like `dss restore --node`, and return the exit code."""
    source = cast(Location, ServedBackup(url, secret))
    try:
        config = load_node_config(os.environ)
        print(restore_node(lambda: source, config, require_complete=require_complete))
    except (DssError, CliError) as error:
        print(error, file=sys.stderr)
        return EXIT_FAILED
    return 0


def server_context() -> ssl.SSLContext | None:
    """Return the server's TLS context, or None if the cluster has no TLS."""
    if "TLS_CERT_FILE" not in os.environ:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(os.environ["TLS_CERT_FILE"], os.environ["TLS_KEY_FILE"])
    return context


def main(verb: str, target: str, *options: str) -> int:
    secret = Path(os.environ["CLUSTER_SECRET_FILE"]).read_bytes()
    if verb == "serve":
        web.run_app(application(Path(target), secret), port=HTTP_PORT, ssl_context=server_context())
        return 0
    return restore(target, secret, require_complete="--no-require-complete" not in options)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

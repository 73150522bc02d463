"""Copies a backup from its PVC to the nodes of a new cluster (see dss.topology.kube.restore).

    python -m dss.cli.kube.courier serve FOLDER    in the one pod that mounts the PVC
    python -m dss.cli.kube.courier restore URL     in each node's init container

Both sides read CLUSTER_SECRET_FILE, and the server only accepts clients that know the secret. `dss
restore` verifies the integrity of the copy.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import sys
import tempfile
from http import HTTPStatus
from pathlib import Path
from typing import Final

import aiohttp
from aiohttp import web

from dss.cli.http import CliError
from dss.cli.main import main as dss
from dss.storage.seed import has_data
from dss.topology.model import HTTP_PORT

ATTEMPTS_MAX: Final = 30
"""How many times to try the download, since the server pod may still be starting.

After that the init container fails, so that the pod's status shows what it is waiting for.
"""
RETRY_DELAY_S: Final = 1.0
_TIMEOUT: Final = aiohttp.ClientTimeout(connect=3, sock_read=60)


def application(folder: Path, secret: bytes) -> web.Application:
    """Build the backup's HTTP server: `GET /files` lists files; `GET /files?name=…` returns one."""

    async def healthz(request: web.Request) -> web.Response:
        return web.Response()

    async def files(request: web.Request) -> web.StreamResponse:
        given = request.headers.get("Authorization", "").encode(errors="replace")
        if not hmac.compare_digest(given, _authorization(secret).encode()):
            raise web.HTTPUnauthorized(text="wrong secret: this backup is for another cluster")
        names = await asyncio.to_thread(_names, folder)
        if not names:
            raise web.HTTPNotFound(text=f"no backup in {folder}: check spec.restoreFrom.path")
        if "name" not in request.query:
            return web.json_response(names)
        if request.query["name"] not in names:
            raise web.HTTPNotFound(text="the backup has no such file")
        return web.FileResponse(folder / request.query["name"])

    app = web.Application()
    app.add_routes([web.get("/healthz", healthz), web.get("/files", files)])
    return app


def _names(folder: Path) -> list[str]:
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())


def _authorization(secret: bytes) -> str:
    """Derive a bearer token for the backup download from the cluster secret.

    The secret itself is not sent, because an eavesdropper could use it to impersonate a node.
    """
    return f"Bearer {hmac.new(secret, b'dss restore', 'sha256').hexdigest()}"


async def fetch(url: str, secret: bytes, folder: Path) -> None:
    """Download the backup at `url` into `folder`, with retries. Raises CliError on failure."""
    headers = {"Authorization": _authorization(secret)}
    async with aiohttp.ClientSession(
        url, headers=headers, timeout=_TIMEOUT, raise_for_status=_check
    ) as session:
        for _ in range(ATTEMPTS_MAX):
            try:
                return await _copy(session, folder)
            except (aiohttp.ClientError, TimeoutError):
                await asyncio.sleep(RETRY_DELAY_S)
    raise CliError(f"the pod that mounts the backup's PVC is not responding at {url}")


async def _check(response: aiohttp.ClientResponse) -> None:
    if response.status != HTTPStatus.OK:
        raise CliError(await response.text() or f"{response.url}: {response.reason}")


async def _copy(session: aiohttp.ClientSession, folder: Path) -> None:
    async with session.get("/files") as listing:
        names = await listing.json()
    for name in names:
        file = folder / name
        if ".." in Path(name).parts or not file.is_relative_to(folder):
            raise CliError(f"{name!r} is not a valid backup file name")
        async with session.get("/files", params={"name": name}) as response:
            await asyncio.to_thread(_write, file, await response.read())


def _write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def restore(url: str, secret: bytes) -> int:
    """Download the backup at `url`, run `dss restore --node` on it, and return the exit code."""
    with tempfile.TemporaryDirectory() as folder:
        # A node that already has data needs no backup, and the PVC may have been deleted.
        if not has_data(Path(os.environ["DATA_DIR"])):
            asyncio.run(fetch(url, secret, Path(folder)))
        return dss(["restore", "--node", "--from", folder])


def main(verb: str, target: str) -> int:
    secret = Path(os.environ["CLUSTER_SECRET_FILE"]).read_bytes()
    if verb == "serve":
        web.run_app(application(Path(target), secret), port=HTTP_PORT)
        return 0
    try:
        return restore(target, secret)
    except CliError as error:
        print(error, file=sys.stderr)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

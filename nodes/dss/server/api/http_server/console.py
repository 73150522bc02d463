"""Serves the web console's static files (dss/server/console/) at `/ui/`.

All URLs are relative, so the console also works behind a proxy that adds a path prefix.
"""

import asyncio
import gzip
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from aiohttp import hdrs, web

from dss.base.errors import NotFound

_ROOT: Final = Path(__file__).parents[2] / "console"
_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".txt": "text/plain; charset=utf-8",
    ".svg": "image/svg+xml",
}
_HEADERS: Final = {
    "Server": "dss",
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",  # Browsers revalidate, so they never mix two releases' files.
    "Vary": "Accept-Encoding",
}


class _File(NamedTuple):
    content_type: str
    body: bytes
    compressed: bytes
    etag: str


class ConsoleFiles:
    """The console's files. They need no token, and are read on the first request."""

    def __init__(self) -> None:
        self._files: dict[str, _File] = {}
        self._loading = asyncio.Lock()

    async def serve(self, request: web.Request) -> web.Response:
        async with self._loading:
            self._files = self._files or await asyncio.to_thread(_read_files)
        file = self._files.get(request.match_info["file"] or "index.html")
        if file is None:
            raise NotFound("the console has no such file: open /ui/")
        headers = {**_HEADERS, "ETag": file.etag}
        if request.headers.get(hdrs.IF_NONE_MATCH) == file.etag:
            return web.Response(status=304, headers=headers)
        headers["Content-Type"] = file.content_type
        if "gzip" in request.headers.get(hdrs.ACCEPT_ENCODING, ""):
            headers["Content-Encoding"] = "gzip"
            return web.Response(body=file.compressed, headers=headers)
        return web.Response(body=file.body, headers=headers)


async def redirect(request: web.Request) -> web.Response:
    """Redirect from `/` or `/ui` to the console."""
    return web.Response(status=302, headers={"Location": "ui/", "Server": "dss"})


def is_browser(request: web.Request) -> bool:
    return "text/html" in request.headers.get(hdrs.ACCEPT, "")


def _read_files() -> dict[str, _File]:
    files = {}
    for path in _ROOT.rglob("*"):
        if path.suffix in _TYPES:
            body = path.read_bytes()
            etag = f'W/"{sha256(body).hexdigest()[:20]}"'
            name = path.relative_to(_ROOT).as_posix()
            files[name] = _File(_TYPES[path.suffix], body, gzip.compress(body), etag)
    return files

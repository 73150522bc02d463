"""A mock of STS and S3 on 127.0.0.1. S3 accepts only the credentials that STS issued last."""

import contextlib
import os
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

ROLE = "arn:aws:iam::000000000000:role/backups"


class AwsMock(ThreadingHTTPServer):
    def __init__(self, token_file: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.token_file = token_file
        self.objects: dict[str, bytes] = {}
        self.exchanges: list[dict[str, str]] = []
        """The parameters of each successful STS request."""
        self.lifetime_s = 3_600
        self.sts_reply: tuple[int, str] | None = None
        self.denies_deletion = False
        self.rotate_token("first-token")

    def rotate_token(self, token: str) -> None:
        self.token = token
        self.token_file.write_text(f"{token}\n")

    def assume_role(self, form: dict[str, str]) -> tuple[int, str]:
        if self.sts_reply:
            return self.sts_reply
        if (form["RoleArn"], form["WebIdentityToken"]) != (ROLE, self.token):
            error = _error("InvalidIdentityToken", f"bad token {form['WebIdentityToken']}")
            return 400, _xml("ErrorResponse", error)
        self.exchanges.append(form)
        expiry = datetime.now(UTC) + timedelta(seconds=self.lifetime_s)
        credentials = _xml(
            "Credentials", AccessKeyId=f"key-{len(self.exchanges)}", SecretAccessKey="secret",
            SessionToken=f"session-{len(self.exchanges)}", Expiration=expiry.isoformat(),
        )  # fmt: skip
        action = form["Action"]
        return 200, _xml(f"{action}Response", _xml(f"{action}Result", credentials))

    def listing(self, prefix: str) -> str:
        names = [key.removeprefix(prefix) for key in self.objects if key.startswith(prefix)]
        folders = {name.partition("/")[0] for name in names if "/" in name}
        rows = [_xml("CommonPrefixes", Prefix=f"{prefix}{name}/") for name in sorted(folders)]
        rows += [
            _xml("Contents", Key=prefix + name, Size=len(self.objects[prefix + name]))
            for name in names
            if "/" not in name
        ]
        return _xml("ListBucketResult", "".join(rows))


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: AwsMock

    def _serve(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command == "POST":
            status, reply = self.server.assume_role(dict(parse_qsl(body.decode())))
        else:
            status, reply = self._s3(body)
        data = reply.encode() if isinstance(reply, str) else reply
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_PUT = do_POST = do_DELETE = _serve

    def _s3(self, body: bytes) -> tuple[int, str | bytes]:
        mock, url = self.server, urlsplit(self.path)
        key, issued = unquote(url.path).removeprefix("/bucket/"), len(mock.exchanges)
        if (
            f"Credential=key-{issued}/" not in self.headers.get("Authorization", "")
            or self.headers["X-Amz-Security-Token"] != f"session-{issued}"
        ):
            return 400, _error("ExpiredToken")
        if self.command == "PUT":
            mock.objects[key] = body
            return 200, ""
        if self.command == "DELETE":
            if mock.denies_deletion:
                return 403, _error("AccessDenied")
            mock.objects.pop(key, None)
            return 204, ""
        if "list-type" in url.query:
            return 200, mock.listing(dict(parse_qsl(url.query)).get("prefix", ""))
        return (200, mock.objects[key]) if key in mock.objects else (404, _error("NoSuchKey"))

    def log_message(self, *arguments: object) -> None:
        pass


def _xml(tag: str, content: str = "", **children: object) -> str:
    inner = "".join(f"<{name}>{value}</{name}>" for name, value in children.items())
    return f"<{tag}>{content}{inner}</{tag}>"


def _error(code: str, message: str = "refused") -> str:
    return _xml("Error", Code=code, Message=message)


@contextlib.contextmanager
def aws_mock(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AwsMock]:
    """Run the mock, and give this process a web identity that can reach only the mock."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    with AwsMock(folder / "token") as mock:
        variables = {
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": mock.url,
            "AWS_ENDPOINT_URL_STS": mock.url,
            "AWS_CONFIG_FILE": str(folder / "config"),
            "AWS_SHARED_CREDENTIALS_FILE": str(folder / "credentials"),
            "AWS_MAX_ATTEMPTS": "1",
            "AWS_ROLE_ARN": ROLE,
            "AWS_WEB_IDENTITY_TOKEN_FILE": str(mock.token_file),
            "no_proxy": "127.0.0.1",
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=mock.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield mock
        finally:
            mock.shutdown()

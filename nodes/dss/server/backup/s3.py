"""Stores backups in an S3 bucket. Requires botocore, from the `s3` extra."""

import base64
import contextlib
import hashlib
import ssl
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from botocore import UNSIGNED
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, SSLError
from botocore.session import Session

from dss.base.bearer import require_single_line
from dss.base.errors import ConfigProblem, Invalid, StorageFailed
from dss.base.limits import BACKUP_IDLE_MS_MAX
from dss.base.redaction import scrubbed
from dss.server.backup.web_identity import ROLE, TOKEN_FILE, WebIdentity

_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_CONNECT_S: Final = 10


@scrubbed
def open_bucket(url: str, environ: Mapping[str, str]) -> Bucket:
    """Return the Location for an `s3://bucket/prefix` URL.

    Credentials come only from `environ`: access keys or, without those, a web identity. The
    instance metadata service is never queried.
    """
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    if not bucket:
        raise Invalid(f"expected s3://bucket/prefix, got {url!r}")
    given = {name: text.strip() for name, text in environ.items() if text.strip()}
    has_keys = _check_credentials(url, given) == _KEYS
    for name in (*_KEYS, "AWS_SESSION_TOKEN") if has_keys else ():
        try:  # botocore would quote an invalid header
            require_single_line(given.get(name, ""), name)
        except Invalid as error:
            raise ConfigProblem(error.message) from None
    endpoint, ca_bundle = given.get("AWS_ENDPOINT_URL"), given.get("AWS_CA_BUNDLE")
    if ca_bundle:
        _check_ca_bundle(ca_bundle)
    config = Config(
        defaults_mode="standard",
        connect_timeout=_CONNECT_S,
        read_timeout=BACKUP_IDLE_MS_MAX / 1_000,
        s3={"addressing_style": "path" if endpoint else "auto"},
        # Not every server supports Amazon's newer checksums, and the manifest has its own.
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )
    session = Session()
    region = given.get("AWS_REGION") or given.get("AWS_DEFAULT_REGION", "us-east-1")
    create_client = partial(session.create_client, region_name=region, verify=ca_bundle)
    try:
        if has_keys:
            session.set_credentials(*(given[key] for key in _KEYS), given.get("AWS_SESSION_TOKEN"))
        else:
            # As in Amazon's tools, AWS_ENDPOINT_URL also applies to STS. A token that is meant for
            # another S3 server is therefore not sent to Amazon.
            sts = create_client(
                "sts",
                endpoint_url=given.get("AWS_ENDPOINT_URL_STS", endpoint),
                config=config.merge(Config(signature_version=UNSIGNED)),
            )
            # This replaces botocore's chain of providers, which ends at the metadata service.
            session.register_component("credential_provider", WebIdentity(sts, given))
        client = create_client("s3", endpoint_url=endpoint, config=config)
    except (BotoCoreError, ValueError) as error:
        raise ConfigProblem(f"{url}: {error}. Check AWS_ENDPOINT_URL and AWS_REGION") from error
    return Bucket(client, bucket, "".join(f"{word}/" for word in prefix.split("/") if word))


def _check_credentials(url: str, given: Mapping[str, str]) -> tuple[str, str]:
    """Return the pair of variables that provides the credentials, or raise ConfigProblem."""
    for pair in (_KEYS, (ROLE, TOKEN_FILE)):
        missing = [name for name in pair if name not in given]
        if not missing:
            return pair
        if len(missing) == 1:
            raise ConfigProblem(f"{url}: set {missing[0]}")
    raise ConfigProblem(
        f"{url}: no credentials: set {' and '.join(_KEYS)}, or {ROLE} and {TOKEN_FILE}. On "
        "Kubernetes, set s3.secretName, or use a ServiceAccount that has an IAM role"
    )


def _check_ca_bundle(path: str) -> None:
    """Reject an unusable CA bundle. botocore would retry, and then fail without naming the file."""
    try:
        ssl.create_default_context(cafile=path)
    except ssl.SSLError as error:
        raise ConfigProblem(f"AWS_CA_BUNDLE {path}: expected PEM certificates") from error
    except OSError as error:
        raise ConfigProblem(f"AWS_CA_BUNDLE {path}: {error.strerror}") from error


class Bucket:
    """A Location in an S3 bucket. `prefix` is empty or ends with a slash."""

    def __init__(self, client: Any, bucket: str, prefix: str) -> None:
        self._client = client
        self._bucket = bucket
        self._prefix = prefix
        self.address = f"s3://{bucket}/{prefix}".removesuffix("/")

    def child(self, name: str) -> Bucket:
        return Bucket(self._client, self._bucket, f"{self._prefix}{name}/")

    def list_folders(self) -> list[str]:
        rows = self._list("CommonPrefixes")
        return sorted(row["Prefix"][len(self._prefix) : -1] for row in rows)

    def file_sizes(self) -> dict[str, int]:
        return {row["Key"][len(self._prefix) :]: row["Size"] for row in self._list("Contents")}

    @scrubbed
    def read(self, name: str) -> bytes | None:
        with self._errors(name), contextlib.suppress(self._client.exceptions.NoSuchKey):
            response = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)
            data: bytes = response["Body"].read()
            return data
        return None

    @scrubbed
    def write(self, name: str, data: bytes) -> None:
        # A bucket with Object Lock rejects uploads without a checksum. All servers support MD5.
        md5 = base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()
        with self._errors(name):
            self._client.put_object(
                Bucket=self._bucket, Key=self._prefix + name, Body=data, ContentMD5=md5
            )

    @scrubbed
    def remove(self, names: Iterable[str]) -> None:
        for name in names:
            with self._errors(name):
                self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    @scrubbed
    def _list(self, section: str) -> list[dict[str, Any]]:
        with self._errors(""):
            pages = self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=self._prefix, Delimiter="/"
            )
            return [row for page in pages for row in page.get(section, ())]

    @contextlib.contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except (BotoCoreError, ClientError) as error:
            reason = " ".join(str(error).split())
            if isinstance(error, ClientError):  # S3 echoes a refused key id or session token
                error.response["Error"] = {"Code": error.response.get("Error", {}).get("Code")}
            if isinstance(error, SSLError):
                reason += ". Check AWS_ENDPOINT_URL, and the CA in AWS_CA_BUNDLE"
            raise StorageFailed(f"{self.address}/{name}: {reason}") from error

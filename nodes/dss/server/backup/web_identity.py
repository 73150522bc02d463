"""Gets temporary S3 credentials for a web identity, such as a Kubernetes ServiceAccount."""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from botocore.credentials import RefreshableCredentials
from botocore.exceptions import BotoCoreError, ClientError
from botocore.parsers import ResponseParserError

from dss.base.errors import StorageFailed
from dss.server.backup.locations import file_errors

ROLE: Final = "AWS_ROLE_ARN"
TOKEN_FILE: Final = "AWS_WEB_IDENTITY_TOKEN_FILE"  # noqa: S105 - a variable's name
_TOKEN_CHARS_MAX: Final = 20_000
"""The longest token that STS accepts."""


class WebIdentity:
    """A botocore credential provider that exchanges a token file for a role's credentials.

    botocore's own provider is configured by the process's environment, and would reach STS without
    the timeouts and the CA bundle of the S3 client.
    """

    def __init__(self, sts: Any, environ: Mapping[str, str]) -> None:
        self._sts = sts
        self._role = environ[ROLE]
        self._token_file = Path(environ[TOKEN_FILE])
        self._session_name = environ.get("AWS_ROLE_SESSION_NAME", "dss")

    def load_credentials(self) -> Any:
        """Return credentials that renew themselves before they expire. May raise StorageFailed."""
        return RefreshableCredentials.create_from_metadata(
            self._assume_role(), self._assume_role, "assume-role-with-web-identity"
        )

    def _assume_role(self) -> dict[str, str]:
        token = self._read_token()
        try:
            issued = self._sts.assume_role_with_web_identity(
                RoleArn=self._role, RoleSessionName=self._session_name, WebIdentityToken=token
            )["Credentials"]
        except (BotoCoreError, ClientError) as error:
            raise self._failure(" ".join(str(error).replace(token, "***").split())) from None
        except KeyError, ResponseParserError:
            raise self._failure("the response has no credentials") from None
        if issued["Expiration"].timestamp() <= time.time():
            raise StorageFailed(
                f"the new credentials of {self._role} have expired: check this machine's clock"
            )
        return {
            "access_key": issued["AccessKeyId"],
            "secret_key": issued["SecretAccessKey"],
            "token": issued["SessionToken"],
            "expiry_time": issued["Expiration"].isoformat(),
        }

    def _read_token(self) -> str:
        """Read the token from its file. The kubelet replaces the file before the token expires."""
        with file_errors(self._token_file), self._token_file.open(errors="replace") as file:
            token = file.read(_TOKEN_CHARS_MAX).strip()
        if not token:
            raise StorageFailed(f"{TOKEN_FILE} {self._token_file}: the file is empty")
        return token

    def _failure(self, reason: str) -> StorageFailed:
        return StorageFailed(
            f"cannot assume the role {self._role} at {self._sts.meta.endpoint_url}: {reason}. "
            "Check the role's trust policy, and AWS_ENDPOINT_URL_STS"
        )

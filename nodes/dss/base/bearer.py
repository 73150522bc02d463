"""Builds the Authorization header for the SDK, the command line and the load tests.

A token file with Windows line endings, or with several lines, produces an invalid header. An HTTP
library that rejects such a header quotes it in a traceback or a log, which leaks the token. The
token is therefore validated here, before it is used.
"""

import os
from typing import Final

from dss.base.errors import Invalid
from dss.base.redaction import scrubbed

ENVIRONMENT_VARIABLE: Final = "DSS_TOKEN"


@scrubbed
def authorization(token: str | None = None) -> dict[str, str]:
    """Return the Authorization header for `token`, which defaults to $DSS_TOKEN.

    Return an empty dict if neither is set.

    Raises:
        Invalid: the token is not a valid header value. The message does not reveal the token.
    """
    value = require_single_line(token or "", "token") or require_single_line(
        os.environ.get(ENVIRONMENT_VARIABLE, ""), ENVIRONMENT_VARIABLE
    )
    return {"Authorization": f"Bearer {value}"} if value else {}


def require_single_line(text: str, name: str) -> str:
    """Strip whitespace and a byte order mark from `text`, and check that it is a single line.

    Args:
        name: what to call the value in an error message. The text may be a secret, so the
            message never quotes it.

    Raises:
        Invalid: the text contains a control character, or is not valid UTF-8.
    """
    text = text.strip().strip("\ufeff").strip()
    for position, character in enumerate(text, 1):
        if (character < " " and character != "\t") or character == "\x7f":
            kind = "a line end" if character in "\r\n" else "a control character"
            raise Invalid(
                f"{name} has {kind} at character {position} of {len(text)}: "
                "it must be one line of text. Check the file that it came from"
            )
        if "\ud800" <= character <= "\udfff":
            raise Invalid(f"{name} is not UTF-8 text: check the file that it came from")
    return text

"""JSON that preserves numbers exactly: `19.90` is never converted to a float and back."""

import json
from typing import Any

import msgspec


def validate(text: str) -> msgspec.Raw:
    """Validate JSON text and remove its whitespace.

    Raises:
        ValueError: the text is not JSON, or a consumer could not decode it (`1e999`).
    """
    data = text.encode()
    try:
        msgspec.json.decode(data)
        return msgspec.Raw(msgspec.json.format(data, indent=-1))
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except msgspec.DecodeError as error:
        reason = str(error).removeprefix("JSON is malformed: ")
        raise ValueError(reason[:1].lower() + reason[1:]) from None


def loads(data: bytes) -> Any:
    """Decode JSON. Floats and huge integers are kept as raw text, so `dumps` preserves them."""
    return json.loads(data, parse_float=msgspec.Raw, parse_int=_integer)


def _integer(text: str) -> int | msgspec.Raw:
    return int(text) if len(text) < 20 and text != "-0" else msgspec.Raw(text)


def dumps(value: Any, indent: int = 0) -> str:
    """Encode JSON with the spacing of `json.dumps`, on one line unless `indent` is positive."""
    return msgspec.json.format(msgspec.json.encode(value), indent=indent).decode()

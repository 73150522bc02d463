"""api/common/stream_dispatch.py: a message that violates the protocol is the client's error."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from dss.api.common.stream_dispatch import StreamDispatcher
from dss.base.errors import Invalid


class NoOps(StreamDispatcher):
    def ops(self) -> dict[str, Any]:
        return {}


def test_deeply_nested_message__is_invalid() -> None:
    async def main() -> None:
        connection = Mock()
        with pytest.raises(Invalid, match=r"a message must be \[\[request_id, op, args\]"):
            NoOps(connection).submit(b"\x91\x93\x01\xa1x" + 1_000_000 * b"\x91" + b"\x00")

    asyncio.run(main())

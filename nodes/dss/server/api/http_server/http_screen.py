"""Sheds HTTP requests before aiohttp parses them, which costs as much as executing a small one.

The screen acts only while a node sheds load, and only on bytes that are exactly one plain request.
Everything else takes the usual path (http_admission.py).
"""

import re
from typing import Final

import msgspec

from dss.base.overload import SHED_REASON
from dss.server.api.common.problem import problem_response
from dss.server.common.internal_limits import SMALL_REQUEST_BYTES
from dss.server.services.admission.control import AdmissionControl

_REQUEST_LINE: Final = re.compile(
    rb"(?:GET|PUT|POST) (?:/nodes/[\w-]+)?(/v1/(\w++)[!->@-~]*+)\S*+ HTTP/1\.1\r\n"
)
"""DELETE is not screened, because its query can make a request urgent (`Route.variants`)."""
_CONTENT_LENGTH: Final = re.compile(rb"\ncontent-length: *(\d{1,9})\r")
_SPECIAL_HEADER: Final = re.compile(rb"\n(?:transfer-encoding|expect|upgrade)")


class _Service(msgspec.Struct, frozen=True):
    """An overloaded service, with the head and the body of its refusal."""

    admission: AdmissionControl
    urgent_paths: re.Pattern[str]
    head: bytes
    body: bytes


class Screen:
    """The screen of one port, which `dss serve` shares between its nodes.

    Attributes:
        services: the overloaded services, by their path segment after /v1/.
    """

    def __init__(self) -> None:
        self.services: dict[bytes, _Service] = {}

    def add(self, route: str, admission: AdmissionControl, urgent_paths: re.Pattern[str]) -> None:
        """Screen the requests to a route's service, until `admission` stops shedding.

        Args:
            urgent_paths: matches the service's paths whose requests must not be shed.
        """
        segment = re.split("[/:]", route)[2].encode()
        if segment not in self.services:
            response = problem_response(admission.refusal(SHED_REASON, 0))
            assert isinstance(response.body, bytes)
            headers = {**response.headers, "Content-Length": len(response.body)}
            lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
            head = f"HTTP/1.1 {response.status} {response.reason}\r\n{lines}".encode()
            self.services[segment] = _Service(admission, urgent_paths, head, response.body)

    def service_of(self, data: bytes) -> bytes | None:
        """Return the key in `services`, if `data` begins an ordinary request that may be shed."""
        line = _REQUEST_LINE.match(data, 0, SMALL_REQUEST_BYTES)
        if line is None or line[2] not in self.services:
            return None
        segment = line[2]
        service = self.services[segment]
        if not service.admission.overload.is_shedding:
            del self.services[segment]
            return None
        return None if service.urgent_paths.fullmatch(line[1].decode()) else segment

    def refusal(self, data: bytes, *, closes: bool) -> bytes | None:
        """Return the response if `data` is shed. `closes` is True if the connection then ends."""
        segment = self.service_of(data)
        if segment is None or not _is_one_request(data, closes):
            return None
        service = self.services[segment]
        if not service.admission.sheds_arrival():
            return None
        return service.head + (b"Connection: close\r\n\r\n" if closes else b"\r\n") + service.body


def _is_one_request(data: bytes, may_close: bool) -> bool:
    end = data.find(b"\r\n\r\n", 0, SMALL_REQUEST_BYTES)
    head = data[: end + 4].lower()
    if end < 0 or _SPECIAL_HEADER.search(head) or (b"close" in head and not may_close):
        return False
    lengths = _CONTENT_LENGTH.findall(head)[:1]
    is_unambiguous = head.count(b"content-length") == len(lengths)
    return is_unambiguous and len(data) == len(head) + sum(map(int, lengths))

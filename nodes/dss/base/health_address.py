"""The address of a worker's health endpoint, which the worker and `dss worker-health` both read."""

import re
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from dss.base.errors import Invalid

LIVE_PATH: Final = "/livez"
READY_PATH: Final = "/readyz"
_ADDRESS: Final = re.compile(r"(?:(?P<host>[0-9.]*|\[[0-9a-fA-F:.]+\]):)?(?P<port>[0-9]{1,5})")


def parse_health_address(address: int | str) -> tuple[str, int]:
    """Return the IP address and the port, or raise Invalid. An empty host means all interfaces."""
    match = _ADDRESS.fullmatch(str(address)) if type(address) in (int, str) else None
    if match and 1 <= (port := int(match["port"])) <= 65_535:
        if not (host := match["host"]):
            return ("127.0.0.1" if host is None else ""), port
        with suppress(ValueError):
            return str(ip_address(host.strip("[]"))), port
    raise Invalid(
        'the health address is a port such as 8080 for this host only, ":8080" for all '
        f'interfaces, or "IP:8080"; not {address!r:.60}'
    )

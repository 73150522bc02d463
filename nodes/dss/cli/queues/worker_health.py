"""`dss worker-health`: probes a worker's health endpoint, in an image that has no HTTP client.

It runs every few seconds, so it imports neither the SDK nor the application.
"""

import argparse
import socket
from typing import Final

from dss.base.errors import EXIT_FAILED
from dss.base.health_address import LIVE_PATH, READY_PATH, parse_health_address

TIMEOUT_S: Final = 5.0
RESPONSE_BYTES_MAX: Final = 1_024
_LOOPBACKS: Final = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104


def worker_health(args: argparse.Namespace) -> int:
    """Print the worker's state. Return 0 or 1, the only exit codes that Docker defines."""
    host, port = parse_health_address(args.address)
    path = LIVE_PATH if args.live else READY_PATH
    try:
        with socket.create_connection((_LOOPBACKS.get(host, host), port), TIMEOUT_S) as connection:
            connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            with connection.makefile("rb") as stream:
                response = stream.read(RESPONSE_BYTES_MAX).decode(errors="replace")
    except OSError as error:
        print(
            f"no response from {args.address}: {error.strerror or error}. Check that the worker "
            f"runs with --health {args.address}"
        )
        return EXIT_FAILED
    head, _, body = response.partition("\r\n\r\n")
    print(body.strip() or f"{args.address} is not a worker's health endpoint")
    return 0 if head.startswith("HTTP/1.1 200 ") else EXIT_FAILED

"""Creates the HTTP and SDK clients of `dss` commands, configured by options and the environment."""

import argparse
import os

from dss.base.client_identity import this_process
from dss.cli.common.http import HttpClient
from dss.client_common.endpoints import local_endpoints
lazy from dss.client.sync import Client, connect


def http_client(args: argparse.Namespace) -> HttpClient:
    """Return an HTTP client for --endpoints, else DSS_ENDPOINTS, else the ports of `dss up`."""
    return HttpClient(
        _endpoints(args) or local_endpoints(),
        host_header=os.environ.get("DSS_HOST_HEADER", ""),
    )


def sdk_client(args: argparse.Namespace) -> Client:
    """Return a blocking SDK client for the command's endpoints.

    Other users see the client's lock session under the name `host:pid`.
    """
    return connect(_endpoints(args) or None, name=session_label(), headers=sdk_headers())


def sdk_headers() -> dict[str, str]:
    """Return the HTTP headers that the environment sets for an SDK client."""
    host = os.environ.get("DSS_HOST_HEADER", "")
    return {"Host": host} if host else {}


def session_label() -> str:
    """Return `host:pid`, the name under which other users see this command's lock session."""
    return this_process()


def _endpoints(args: argparse.Namespace) -> list[str]:
    given = args.endpoints or os.environ.get("DSS_ENDPOINTS", "")
    return [part.strip() for part in given.split(",") if part.strip()]

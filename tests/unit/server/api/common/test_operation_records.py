"""The operations' records agree with the tables that cannot be derived from them."""

import re
from unittest.mock import Mock

import pytest

from dss.base.overload import BACKLOG_OP, CANCEL_OP
from dss.client.transport.operations import OPERATIONS as SDK_OPERATIONS
from dss.client.transport.operations import URGENT_OPS
from dss.server.api.cache import stream as cache
from dss.server.api.common.permissions import ADMIN_ONLY, ANY_TOKEN
from dss.server.api.common.routes import Operation, Route, stream_table
from dss.server.api.http_server.connections import _LASTING
from dss.server.api.http_server.reference.catalog import routes_by_role
from dss.server.api.locks import stream as locks
from dss.server.api.queues import stream as queues
from dss.server.core.locks.commands import LOCAL_OPS, READ_OPS, WRITE_OPS
from helpers.instant_timers import instant

RECORDS = {"lock": locks.OPERATIONS, "queue": queues.OPERATIONS, "cache": cache.OPERATIONS}
ROUTES = routes_by_role([])
NOT_IN_THE_SDK = {
    "lock": {"list", "waits", "events"},
    "queue": {"dead.reasons", "interrupt"},
    "cache": set(),
}
"""The operations with a route that the SDK never sends through a `Channel`."""


def endpoint(method: str, path: str) -> str:
    """Omit the query and the parameters' names, which the SDK takes from its arguments."""
    return f"{method} {re.sub('{[a-z_]+}', '{}', path.partition('?')[0])}"


def endpoints_of(role: str, operation: Operation) -> set[str]:
    """Return the routes that serve an operation: its own and its twin, or those it shares."""
    own_ids = (operation.id, f"{operation.id}_by_query") if isinstance(operation, Route) else ()
    return {
        endpoint(route.method, route.path)
        for route in ROUTES[role]
        if route.id in own_ids or operation in route.variants.values()
    }


@pytest.mark.parametrize("role", RECORDS)
def test_sdk_table__has_the_method_and_path_of_each_record(role: str) -> None:
    for name, sent in SDK_OPERATIONS[role].items():
        used = {endpoint(sent.method, path) for path in (sent.path, sent.by_query) if path}
        assert used == endpoints_of(role, RECORDS[role][name]), name


@pytest.mark.parametrize("role", RECORDS)
def test_sdk_table__has_a_row_for_each_operation_that_the_sdk_sends(role: str) -> None:
    """Without its row, an operation works until its first retry or its first HTTP fallback."""
    routed = {name for name, operation in RECORDS[role].items() if isinstance(operation, Route)}
    assert routed - SDK_OPERATIONS[role].keys() == NOT_IN_THE_SDK[role], (
        "add a row to client/transport/operations.py"
    )


def test_urgent_ops_of_the_sdk__are_the_urgent_records() -> None:
    """The SDK lists a cancel separately, because a cancel must not overtake other requests."""
    expected = (URGENT_OPS - {BACKLOG_OP}) | {CANCEL_OP}
    assert expected <= {name for records in RECORDS.values() for name in records}
    for role, records in RECORDS.items():
        for name, operation in records.items():
            assert operation.urgent == (name in expected), f"{role} {name}"


@instant
async def test_streams__offer_exactly_the_operations_with_a_record() -> None:
    assert locks.OPERATIONS.keys() == {*WRITE_OPS, *READ_OPS, *LOCAL_OPS}
    assert cache.CacheStream(Mock(), Mock()).ops().keys() == cache.OPERATIONS.keys()
    connection = Mock(identity=("", "", ""))
    connection.transport.get_extra_info.return_value = None
    queue_stream = queues.QueueStream(Mock(), Mock(), Mock(), connection)
    assert queue_stream.ops().keys() == queues.OPERATIONS.keys()


def test_lasting_requests__are_those_of_the_routes_that_wait_or_stay_open() -> None:
    """connections.py checks a URL before routing, and on a shared port without the records."""
    for route in (route for routes in ROUTES.values() for route in routes):
        # An interrupt waits only briefly, for the worker's confirmation.
        is_lasting = (route.waits or route.stays_open) and route.name != "interrupt"
        url = f"{route.path}?id=a&wait_ms=5"
        assert bool(_LASTING.search(url)) == is_lasting, f"{url} in _LASTING"
    assert not _LASTING.search("/v1/queues/jobs/tasks/status?id=a&wait_ms=0")


def test_record_without_a_permission__cannot_be_declared() -> None:
    with pytest.raises(TypeError, match="permission"):
        Operation(name="purge")  # type: ignore[call-arg]


def test_admin_operation__cannot_be_declared_for_a_stream() -> None:
    with pytest.raises(AssertionError, match="cannot be on a stream"):
        Operation(name="restore", permission=ADMIN_ONLY)


def test_two_records_with_one_name__are_rejected() -> None:
    operation = Operation(name="get", permission=ANY_TOKEN)
    with pytest.raises(AssertionError, match="get is declared twice"):
        stream_table(operation, operation)

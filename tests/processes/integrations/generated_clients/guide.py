"""The calls of the HTTP guide, with the package `dss_api` from openapi-python-client."""

import sys
from io import BytesIO
from uuid import uuid4

from dss_api import Client, models
from dss_api.api.cache import check_value, get_value, set_value
from dss_api.api.cluster import get_cluster
from dss_api.api.locks import (
    acquire_lock,
    force_release_holders,
    release_lock,
    verify_fencing_token,
)
from dss_api.api.queues import (
    ack_messages,
    create_or_update_queue,
    extend_leases,
    peek_messages,
    receive_messages,
    replace_queue_settings,
    send_messages,
)
from dss_api.api.sessions import create_session, end_session, keep_session_alive
from dss_api.types import File

endpoint, name = sys.argv[1:]
nodes = get_cluster.sync(client=Client(endpoint)).nodes
locks, queues, cache = (
    Client(next(node.url for node in nodes if node.role == role), raise_on_unexpected_status=True)
    for role in ("lock", "queue", "cache")
)

session = create_session.sync(client=locks, body=models.CreateSessionRequest()).session


def acquire() -> int:
    body = models.AcquireRequest(session, owner="request-1", wait_ms=5_000)
    return acquire_lock.sync(name, client=locks, body=body, idempotency_key=str(uuid4())).token


broken = acquire()
force_release_holders.sync(name, client=locks, body=models.BreakRequest([broken]))
assert keep_session_alive.sync(session, client=locks).revoked[0].token == broken
token = acquire()
assert verify_fencing_token.sync(name, client=locks, body=models.VerifyRequest(token)).valid
hold = models.HoldRequest(session, token, owner="request-1")
assert release_lock.sync_detailed(name, client=locks, body=hold).status_code == 200
assert end_session.sync_detailed(session, client=locks).status_code == 200
assert keep_session_alive.sync(session, client=locks).code == "session_expired"


def patch(**settings: object) -> models.QueueDetail:
    return create_or_update_queue.sync(name, client=queues, body=models.QueueSettings(**settings))


patch(paused=True, max_deliveries=3)
settings = patch(visibility_ms=60_000)
assert (settings.paused, settings.max_deliveries, settings.visibility_ms) == (True, 3, 60_000)
assert replace_queue_settings.sync(name, client=queues, body=models.QueueSettings()).paused
patch(paused=False)
message = models.SendRequest(body={"order": 42}, dedup_id="order-42")
message_id = send_messages.sync(name, client=queues, body=message).id
assert peek_messages.sync(name, client=queues, limit=1, newest=True).items[0].id == message_id
wait = models.ReceiveRequest(wait_ms=5_000)
(received,) = receive_messages.sync(name, client=queues, body=wait).messages
assert received.body == {"order": 42}
extend, ack = (kind(receipt=received.receipt) for kind in (models.ExtendRequest, models.AckRequest))
assert extend_leases.sync_detailed(name, client=queues, body=extend).status_code == 200
assert ack_messages.sync_detailed(name, client=queues, body=ack).status_code == 200
assert ack_messages.sync(name, client=queues, body=ack).code == "stale_receipt"
assert peek_messages.sync(name, client=locks).code == "wrong_role"


def write(value: bytes, **condition: str) -> models.Version | models.Problem:
    body = File(BytesIO(value))
    return set_value.sync(name, client=cache, body=body, ttl_ms=60_000, tag=["a", "b"], **condition)


assert get_value.sync(name, client=cache).code == "not_found"
version = write(b"10").version
headers = check_value.sync_detailed(name, client=cache).headers
assert headers["ETag"] == f'"{version}"'
assert 0 < int(headers["DSS-TTL-MS"]) <= 60_000
assert write(b"\xff9", if_match=headers["ETag"]).version > version
assert write(b"8", if_match=headers["ETag"]).code == "precondition_failed"
assert get_value.sync(name, client=cache, peek=True).payload.read() == b"\xff9"

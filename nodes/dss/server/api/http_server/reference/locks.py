"""The OpenAPI descriptions and examples of the session and lock routes."""

from typing import Any, Final

from dss.server.api.http_server.reference.model import STREAM, OperationDoc, Reply

_SESSION: Final = "d11f8f6c190385bbe8393a62e539113c"
_OWNER: Final = {"session": _SESSION, "owner": "request-17"}
_HOLD: Final = {**_OWNER, "token": 42}
_GRANT: Final = {"token": 42, "mode": "exclusive", "expires_in_ms": 28_400}
_LABEL: Final = "billing-1/request-17"
_HOLDER: Final = {
    "session": _SESSION[:8],
    "owner": "request-17",
    "label": _LABEL,
    "token": 42,
    "count": 1,
    "permits": 1,
    "confirmed": True,
    "held_ms": 340,
    "process": "web-1:4711",
}
_WAITER: Final = {
    "session": "bee52f5a",
    "owner": "",
    "label": "billing-2",
    "mode": "exclusive",
    "permits": 1,
    "wants": "one",
    "priority": 0,
    "position": 1,
    "waiting_ms": 310,
    "gives_up_in_ms": 4_690,
    "process": None,
    "campaign": False,
}
_LOCK: Final[dict[str, Any]] = {
    "name": "invoice-7",
    "state": "held",
    "mode": "exclusive",
    "token": 42,
    "holders": [_HOLDER],
    "waiters": [_WAITER],
    "waiting": 1,
}

_BROKEN: Final = {
    200: Reply(
        "The holds were revoked.", {"broken": [{"holder": _LABEL, "token": 42, "held_ms": 912_000}]}
    )
}

_SESSION_ERRORS: Final = {
    409: "Usually `session_expired`: the session has ended, and its locks are released."
}
_WAIT_ERRORS: Final = {
    409: "The lock was not granted. Common codes are `lock_timeout` (`wait_ms` has "
    "passed), `deadlock`, `superseded` (the same owner sent a newer request), "
    "`already_held` (the session holds it without an owner) and `session_expired`."
}
_HOLD_ERRORS: Final = {
    409: "Usually `not_holder` (this session and owner do not hold the lock with this "
    "token) or `session_expired`."
}

OPERATIONS: Final = {
    "POST /v1/sessions": OperationDoc(
        "Every lock is held by a session. If the client crashes and its keepalives stop, "
        "the session expires and its locks are released. One session can hold many locks.",
        {201: Reply("The session was created.", {"session": _SESSION, "ttl_ms": 30_000})},
        request={"ttl_ms": 30_000, "name": "billing-1"},
    ),
    "GET /v1/sessions/{session}": OperationDoc(
        "Reading a session does not restart its TTL.",
        {
            200: Reply(
                "The session is alive.",
                {
                    "session": _SESSION,
                    "ttl_ms": 30_000,
                    "name": "billing-1",
                    "expires_in_ms": 28_400,
                    "held": 1,
                    "waiting": 0,
                    "locks": [
                        {"name": "invoice-7", "owner": "request-17", "token": 42, "count": 1}
                    ],
                    "kept": [],
                },
            )
        },
    ),
    "POST /v1/sessions/{session}/keepalive": OperationDoc(
        "Send a keepalive at least three times per TTL. An expired session cannot be "
        "revived: stop the work that its locks protected, and create a new session. A "
        "live session can still lose a lock by force-release, so also stop the work under each "
        "lock whose fencing token is in `revoked`. If `revoked` is absent, or has 16 entries that "
        "are all new, check each lock with `POST /v1/locks/{name}/verify` instead.",
        {
            200: Reply(
                "The TTL was restarted.",
                {
                    "session": _SESSION,
                    "ttl_ms": 30_000,
                    "revoked": [{"name": "invoice-6", "token": 37}],
                },
            )
        },
        errors=_SESSION_ERRORS,
    ),
    "DELETE /v1/sessions/{session}": OperationDoc(
        "End the session when the client shuts down, so that other clients do not have to "
        "wait for its TTL.",
        {200: Reply("The session has ended.", {})},
        errors=_SESSION_ERRORS,
    ),
    "POST /v1/locks/{name}/acquire": OperationDoc(
        "A lock does not have to be created first. Waiters are served in FIFO order, "
        "adjusted by `priority`. A retry counts as a second acquire unless it "
        "has the same `Idempotency-Key` or `seq`.",
        {200: Reply("The lock was granted.", _GRANT)},
        request={**_OWNER, "wait_ms": 5_000},
        errors=_WAIT_ERRORS,
    ),
    "POST /v1/locks:acquire": OperationDoc(
        "Either all locks are granted in exclusive mode, or none is. Release each lock "
        "separately, with its own token.",
        {
            200: Reply(
                "All locks were granted.",
                {
                    "locks": [
                        {"name": "account-1", "token": 43},
                        {"name": "account-2", "token": 44},
                    ],
                    "expires_in_ms": 28_400,
                },
            )
        },
        request={**_OWNER, "locks": ["account-1", "account-2"], "wait_ms": 5_000},
        errors=_WAIT_ERRORS,
    ),
    "POST /v1/locks/{name}/release": OperationDoc(
        "Send the session and owner that acquired the lock, and its token. A re-entrant "
        "hold ends after one release for each acquire.",
        {200: Reply("The release took effect.", {})},
        request=_HOLD,
        errors=_HOLD_ERRORS,
    ),
    "POST /v1/locks/{name}/upgrade": OperationDoc(
        "The upgrade waits until no other holder remains, ahead of all other waiters. If "
        "two holders upgrade at the same time, the later one gets 409 `deadlock`.",
        {200: Reply("The hold is now exclusive. Use the new token.", {**_GRANT, "token": 43})},
        request={**_HOLD, "wait_ms": 5_000},
        errors=_WAIT_ERRORS,
    ),
    "POST /v1/locks/{name}/downgrade": OperationDoc(
        "The hold keeps its fencing token, and other clients can acquire the lock in shared mode.",
        {200: Reply("The hold is now shared.", {**_GRANT, "mode": "shared"})},
        request=_HOLD,
        errors=_HOLD_ERRORS,
    ),
    "POST /v1/locks/{name}/confirm": OperationDoc(
        "A grant that is not confirmed within `confirm_ms` passes to the next waiter. "
        "This frees the lock quickly if the response to the acquire never reached the "
        "client.",
        {200: Reply("The grant is confirmed.", _GRANT)},
        request=_HOLD,
        errors=_HOLD_ERRORS,
    ),
    "POST /v1/locks/{name}/cancel": OperationDoc(
        "Remove this session and owner from the wait queue. A granted lock stays held.",
        {200: Reply("The owner is no longer waiting.", {"cancelled": True})},
        request=_OWNER,
        errors=_SESSION_ERRORS,
    ),
    "DELETE /v1/locks/{name}": OperationDoc(
        "This affects whichever clients hold the lock when the request arrives. To release it "
        "only from a holder that you have seen, use `POST /v1/locks/{name}/break`.",
        _BROKEN,
    ),
    "POST /v1/locks/{name}/break": OperationDoc(
        "Use this for a holder that is stuck but still sends keepalives. The former "
        "holder may still be running, so the protected resource should check fencing "
        "tokens. The lock's history records the caller and the reason.",
        _BROKEN,
        request={"tokens": [42], "reason": "the import hangs"},
        errors={
            409: "Nothing was released: `holder_changed` (none of the tokens holds the lock any "
            "more)."
        },
    ),
    "GET /v1/locks/{name}": OperationDoc(
        "A lock that has never been used is reported as `free`.",
        {200: Reply("The lock's current state.", _LOCK)},
    ),
    "GET /v1/locks/{name}/explain": OperationDoc(
        "Use this to diagnose a long wait. It also shows what the holders are waiting for.",
        {
            200: Reply(
                "The lock's current state, with an explanation.",
                {
                    **_LOCK,
                    "holders": [{**_HOLDER, "waits_for": []}],
                    "waiters": [{**_WAITER, "blocked_by": [_LABEL]}],
                    "summary": [
                        f"held exclusive by {_LABEL} on web-1:4711 for 340 ms (token 42).",
                        f"1st in line: billing-2, exclusive, for 310 ms, blocked by {_LABEL}.",
                    ],
                },
            )
        },
    ),
    "GET /v1/locks/{name}/history": OperationDoc(
        "The history is bounded: it keeps at most the last 20 ended holds of a lock.",
        {
            200: Reply(
                "The lock's recent holds.",
                {
                    "name": "invoice-7",
                    "items": [
                        {
                            "token": 42,
                            "mode": "exclusive",
                            "holder": _LABEL,
                            "granted_ago_ms": 9_000,
                            "held_ms": 1_500,
                            "ended_ago_ms": 7_500,
                            "ended": "released",
                        }
                    ],
                },
            )
        },
    ),
    "POST /v1/locks/{name}/verify": OperationDoc(
        "The check needs no session. The lock can be lost right after the response, so a "
        "resource that must be safe should itself reject tokens below the largest that it "
        "has seen.",
        {
            200: Reply(
                "The result of the check, also for an invalid token.", {"valid": True, "newest": 42}
            )
        },
        request={"token": 42},
    ),
    "GET /v1/locks:waits": OperationDoc(
        "Follow `holder_id` to the edges with that `waiter_id` to trace a chain of waits.",
        {
            200: Reply(
                "The edges of the graph.",
                {
                    "edges": [
                        {
                            "waiter": "worker-2",
                            "waiter_id": "5be1c07a93d2f648",
                            "lock": "invoice-7",
                            "holder": "worker-1",
                            "holder_id": "c83f19e4a07b5d26",
                            "held": True,
                            "waiting_ms": 1_200,
                            "waiter_process": "web-2:815",
                            "holder_process": "web-1:4711",
                            "campaign": False,
                        }
                    ],
                    "truncated": False,
                },
            )
        },
    ),
    "GET /v1/locks": OperationDoc(
        "Free locks are not listed. Pass `next` as `cursor` until it is null.",
        {
            200: Reply(
                "One page of locks.",
                {
                    "items": [
                        {
                            "name": "invoice-7",
                            "mode": "exclusive",
                            "token": 42,
                            "holder": _LABEL,
                            "holders": 1,
                            "held_ms": 340,
                            "waiting": 1,
                            "process": "web-1:4711",
                        }
                    ],
                    "next": None,
                },
            )
        },
    ),
    "GET /v1/locks:events": OperationDoc(
        "The events are `granted`, `waiting`, `gave_up`, `lapsed` (a reserved wait queue "
        "position expired), `released` and `gap` (events were missed, so read the locks "
        "again). Event numbers are the same on every lock node, so a client can resume on "
        "any of them.",
        {
            200: Reply(
                "An open-ended `text/event-stream`. Each event has its number in `id`, its type "
                "in `event`, and a JSON object in `data`."
            )
        },
    ),
    "GET /v1/locks:stream": STREAM,
}

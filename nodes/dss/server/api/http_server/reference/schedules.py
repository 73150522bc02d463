"""The OpenAPI descriptions and examples of the routes for stored schedules."""

from typing import Final

from dss.server.api.http_server.reference.model import OperationDoc, Reply

_NAME: Final = {"name": "report/acme"}
_DEFINITION: Final = {
    **_NAME, "cron": "0 7 * * mon", "timezone": "Europe/Berlin",
    "body_text": '{"task":"report","args":["acme"]}', "headers": {"dss-task": "worker 0 report"},
}  # fmt: skip
_SCHEDULE: Final = {
    "queue": "emails", **_DEFINITION, "catch_up_ms": None, "paused": False,
    "next_run_ms": 1_800_252_000_000, "last_run_ms": None, "last_task_id": None, "task": "report",
    "key": None, "ttl_ms": None, "priority": 0, "unique_id": None,
}  # fmt: skip
_PAGE: Final = {200: Reply("One page.", {"items": [_SCHEDULE], "next": None})}
_UNKNOWN: Final = {404: "`unknown_queue` or `unknown_schedule`."}

OPERATIONS: Final = {
    "PUT /v1/queues/{name}/schedule": OperationDoc(
        "The cluster sends each run once. A new schedule, or one with another `cron` or "
        "`timezone`, starts with its next run. Repeating a request changes nothing.",
        {200: Reply("The schedule is stored.", _SCHEDULE)},
        request=_DEFINITION,
        errors={409: "`too_many_schedules`, `key_fixed` or `feature_level`: nothing was changed."},
    ),
    "GET /v1/queues/{name}/schedule": OperationDoc(
        "The schedule's message needs `queue.peek`.",
        {200: Reply("The schedule.", _SCHEDULE)},
        errors=_UNKNOWN,
    ),
    "POST /v1/queues/{name}/schedule/pause": OperationDoc(
        "The runs that the schedule has already sent stay in the queue.",
        {200: Reply("The schedule is paused.", _SCHEDULE | {"paused": True, "next_run_ms": None})},
        request=_NAME,
        errors=_UNKNOWN,
    ),
    "POST /v1/queues/{name}/schedule/resume": OperationDoc(
        "The runs during the pause do not count as missed.",
        {200: Reply("The schedule is active.", _SCHEDULE)},
        request=_NAME,
        errors=_UNKNOWN,
    ),
    "POST /v1/queues/{name}/schedule/run": OperationDoc(
        "The schedule's own runs stay as they are. It may be paused.",
        {200: Reply("The run is stored.", {"id": "01a3274f5c000" + 19 * "e", "duplicate": False})},
        request=_NAME,
        errors=_UNKNOWN | {409: "`schedule_changed` or `feature_level`: nothing was sent."},
    ),
    "POST /v1/queues/{name}/schedule/delete": OperationDoc(
        "The runs that the schedule has already sent stay in the queue.",
        {204: Reply("The schedule is deleted.")},
        request=_NAME,
        errors=_UNKNOWN,
    ),
    "GET /v1/queues/{name}/schedules": OperationDoc(
        "The list omits the schedules that workers declare, which are in the cache.", _PAGE
    ),
    "GET /v1/queues:schedules": OperationDoc(
        "The list omits the schedules that workers declare, which are in the cache.", _PAGE
    ),
}

"""The OpenAPI descriptions and examples of the routes for workers and tasks."""

from typing import Final

from dss.server.api.http_server.reference.model import OperationDoc, Reply

_DELIVERY: Final = {"id": "7-1042", "deliveries": 1}
_TASK: Final = {"queue": "emails", "name": "send_welcome"}
_SLOTS: Final = {"framework": "worker", "slots": 8, "used": 1}
_PROCESS: Final = {"process": "mail-2:4711"}
_WORKER: Final = {
    "id": "5d1e7a90c3b2f468", "name": "mailer-7", **_PROCESS, "queues": ["emails"],
    "state": "running", "silent_ms": 420, **_SLOTS, "free": 7,
}  # fmt: skip
_RUNNING: Final = {**_DELIVERY, **_TASK, **_PROCESS, "running_ms": 61_000, "worker": _WORKER["id"]}
_TOTALS: Final = {
    **_TASK, "succeeded": 1_000, "retried": 5, "snoozed": 0, "failed": 1, "cancelled": 0,
    "mean_ms": 84.5, "max_ms": 912.0,
}  # fmt: skip
_RECENT: Final = {
    **_TASK, **_PROCESS, "task_id": "7-1041", "outcome": "retried", "duration_ms": 912.0,
    "ago_ms": 3_000, "reason": "TimeoutError",
}  # fmt: skip

_STATUS: Final = {
    "id": "7-1042", "task": {"framework": "worker", "name": "export", "args": "[42]"},
    "attempts": 1, "sent_at_ms": 1_790_000_000_000, "started_at_ms": 1_790_000_000_020,
    "worker": "mail-2:4711",
}  # fmt: skip
_ENDED: Final = {**_STATUS, "ended_at_ms": 1_790_000_004_000}
_TALLY: Final = {
    "cancelled": 82, "cancelling": 1, "finished": 0, "ended_workflows": 0, "not_notified": 0,
}  # fmt: skip
_RECEIPT: Final = {"receipt": "7-1042-4611686018427387905"}
_STEP: Final = {"entry": "step", "name": "split", "type": "step", "state": "succeeded"}
_RUN: Final = {
    "writes": 1, "events": 0, "now_ms": 1_790_000_000_000, "redrives": 0, "is_cancelled": False,
    "gathers": {},
}  # fmt: skip
_JOURNAL: Final = {**_RUN, "entries": [_STEP], "after": 1, "has_more": False}

OPERATIONS: Final = {
    "POST /v1/queues/{name}/runs/signal": OperationDoc(
        "The run keeps the signal until a step consumes it. A run that is a dead letter keeps it "
        "for its redrive. With `dedup_id`, the request is safe to retry.",
        {200: Reply("The run has the signal.", {"duplicate": False})},
        request={"id": "019a2b3c4d5e0f1a2b3c4d5e6f708192", "signal": "approval", "value": True},
        errors={
            404: "`unknown_queue` or `unknown_run`.",
            409: "`run_ended`, `not_a_run` or `run_too_large`.",
        },
    ),
    "POST /v1/queues/{name}/runs/read": OperationDoc(
        "The SDK's workers read the journal before they resume a run.",
        {200: Reply("A page of the journal.", _JOURNAL)},
        request=_RECEIPT,
        errors={409: "`stale_receipt` or `not_a_run`."},
    ),
    "POST /v1/queues/{name}/runs/record": OperationDoc(
        "The request is safe to retry. For each child's queue, a token with a scope needs "
        "`queue.send`, and either `queue.receive` or `cache.read` on `dss/results/QUEUE/`.",
        {200: Reply("The run's counters after the write.", _RUN)},
        request={**_RECEIPT, "writes": 0, "steps": [_STEP]},
        errors={
            409: "`stale_receipt`, `journal_changed`, `not_a_run`, `run_too_large`, or "
            "`child_blocked` for a child that would wait behind its ancestor."
        },
    ),
    "GET /v1/queues/{name}/tasks/status": OperationDoc(
        "The arguments of an ended task need a history. A token without `queue.peek` gets no "
        "arguments, progress or errors. `name` and `wait_ms` need feature level 8.",
        {200: Reply("The task's state.", {"state": "running", **_STATUS, "progress": 0.4})},
    ),
    "POST /v1/queues/{name}/tasks/cancel": OperationDoc(
        "A waiting task ends at once. A running one is interrupted, and is not retried. Check "
        "`state` in the response, because the task may have ended first, or may still be running. "
        "The request is safe to retry, and then completes what `not_notified` reports.",
        {200: Reply("The task's state after the cancellation.", {"state": "cancelled", **_ENDED})},
        request={"id": "7-1042"},
        errors={409: "`leased`, `started` or `not_running`: the request excludes this state."},
    ),
    "POST /v1/queues/{name}/tasks/cancel-many": OperationDoc(
        "The queue delivers nothing until all matches are cancelled or marked. Tasks that are sent "
        "meanwhile may stay. The request is safe to retry.",
        {200: Reply("What has become of the tasks.", _TALLY)},
        request={"name": "export"},
    ),
    "GET /v1/queues/{name}/tasks/result": OperationDoc(
        "A token with a scope needs `cache.read` on `dss/results/QUEUE/`, and for a Django task "
        "also on `dss/django-tasks/QUEUE/`.",
        {200: Reply("The task's state.", {"state": "succeeded", "id": "7-1042", "result": 3})},
    ),
    "POST /v1/queues/{name}/tasks/rerun": OperationDoc(
        "An entry of the history is sent as a new message, with the same body, headers, key and "
        "priority. A dead letter is redriven. The node deletes the task's earlier result.",
        {200: Reply("The task is in the queue again.", {"id": "7-1077"})},
        request={"id": "7-1042"},
        errors={409: "`not_ended`, `not_stored`, or `moved` to a dead-letter queue."},
    ),
    "GET /v1/queues/{name}/tasks/history": OperationDoc(
        "The result has the entries of the queue's history, which needs the setting `history_ms`, "
        "and its dead letters. The conditions apply together.",
        {200: Reply("A page.", {"items": [{"state": "succeeded", **_ENDED}], "next": None})},
    ),
    "GET /v1/queues:workers": OperationDoc(
        "A worker is listed until it stops or its connection closes, however busy it is.",
        {200: Reply("The workers.", {"items": [_WORKER], "total": 1, "missing_nodes": []})},
    ),
    "GET /v1/queues:running": OperationDoc(
        "Each worker reports its 250 oldest tasks of each queue once a second.",
        {200: Reply("The tasks.", {"items": [_RUNNING], "total": 1, "missing_nodes": []})},
    ),
    "GET /v1/queues:finished": OperationDoc(
        "The figures are best effort: a queue node loses its share when it restarts.",
        {200: Reply("The tasks.", {"totals": [_TOTALS], "recent": [_RECENT], "missing_nodes": []})},
    ),
    "POST /v1/queues/{name}/heartbeat": OperationDoc(
        "The SDK's workers send this every second while they have work, and otherwise every ten "
        "seconds. It extends no lease, and is not replicated.",
        {200: Reply("What to cancel.", {"interrupt": [_DELIVERY], "now_ms": 1_790_000_000_000})},
        request={"worker": _WORKER["id"], **_SLOTS},
    ),
    "POST /v1/queues/{name}/interrupt": OperationDoc(
        "Take `id` and `deliveries` from the list of running tasks, so that the request cannot "
        "affect a later attempt. The task gets a final result, and is not retried.",
        {204: Reply("The worker has interrupted the task, which may still be cleaning up.")},
        request=_DELIVERY,
        errors={409: "`not_running`, `not_prefetched`, or `uninterruptible` with the reason."},
    ),
    "POST /v1/queues/{name}/promote": OperationDoc(
        "Limits, pauses and the order of a key still apply. Other messages than delayed ones are "
        "skipped.",
        {200: Reply("The number of messages whose delay was ended.", {"count": 1})},
        request={"ids": ["7-1042"]},
    ),
}

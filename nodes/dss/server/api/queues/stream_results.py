"""The `task.result` requests of one stream.

The usual request names a task's own id on the leader of its queue. It needs no asyncio task, and
gets its response when the ack is applied (services/queues/tasks/result_reads.py).
"""

import asyncio
from functools import lru_cache, partial
from typing import Final

from dss.base.task_ids import fitting_name, is_own_id
from dss.server.api.common.stream_dispatch import StreamDispatcher
from dss.server.api.queues.task_results import add_result, read_result
from dss.server.api.queues.task_schemas import ResultArgs, StreamTaskResult
from dss.server.api.queues.task_status import add_record
from dss.server.config.scopes import QUEUE_DESCRIBE
from dss.server.core.queues.endings import SUCCEEDED
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.task_lookup import Found
from dss.server.core.queues.task_records import TaskRecord
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.tasks.result_reads import ResultRead

_fitting_name: Final = lru_cache(maxsize=1_024)(fitting_name)


class StreamResultWaits:
    def __init__(self, service: QueueService, stream: StreamDispatcher) -> None:
        self._service = service
        self._stream = stream
        self._clock = asyncio.get_running_loop().time
        self._reads: dict[int, ResultRead] = {}

    def start(self, request_id: int, args: ResultArgs) -> None:
        """Start a request. Its response always follows later."""
        service = self._service
        until_s = self._clock() + args.wait_ms / 1_000
        entry = service.known(args.queue)
        scope = self._stream.connection.caller.scope
        may_describe = scope is None or scope.allows(QUEUE_DESCRIBE, args.queue)
        if entry is not None and may_describe and args.by != "message" and is_own_id(args.id):
            name = args.name and _fitting_name(args.name)
            on_done = partial(self._on_done, request_id, args)
            read = ResultRead(args.queue, bytes.fromhex(args.id), name, until_s, on_done)
            if service.result_reads.try_start(entry, read, waits=args.wait_ms > 0):
                self._reads[request_id] = read
                return
        self._fall_back(request_id, args, until_s)

    def end(self) -> None:
        """Drop the requests of a client that has disconnected."""
        for read in self._reads.values():
            self._service.result_reads.cancel(read)
        self._reads.clear()
        del self._stream  # It refers to this object.

    def _on_done(
        self, request_id: int, args: ResultArgs, read: ResultRead, found: Found | None
    ) -> None:
        if self._reads.pop(request_id, None) is None:
            return
        record = found.record if found else None
        if found is None or record is None or not self._is_plain(found, record):
            self._fall_back(request_id, args, read.until_s)
            return
        task_id = found.key.hex() if found.is_alias and found.key else args.id
        response = StreamTaskResult(
            "succeeded", message_id(read.partition, found.sequence), task_id
        )
        add_record(response, record)
        add_result(response, record, self._service.unix_ms())
        self._respond(request_id, args, response)

    def _is_plain(self, found: Found, record: TaskRecord) -> bool:
        """Return True if a success needs no further access check, and no payload."""
        if record.cause or record.reason or found.outcome != SUCCEEDED:
            return False
        if found.framework == "django":
            is_unscoped = self._stream.connection.caller.scope is None
            return is_unscoped and not (record.payload_bytes or found.is_alias)
        return found.framework == "worker"

    def _fall_back(self, request_id: int, args: ResultArgs, until_s: float) -> None:
        async def respond() -> None:
            wait_ms = max(0, round(1_000 * (until_s - self._clock())))
            response = await read_result(self._service, args.queue, args, wait_ms, caller)
            self._respond(request_id, args, response)

        caller = self._stream.connection.caller
        self._stream.spawn([request_id], respond(), cancel_on_disconnect=True)

    def _respond(self, request_id: int, args: ResultArgs, response: StreamTaskResult) -> None:
        size = len(response.result_json or b"")
        if response.message is not None:
            size += len(response.message["body_json"])
        if self._stream.may_respond(request_id, size, "task.result", args):
            self._stream.finish(request_id, 200, response)

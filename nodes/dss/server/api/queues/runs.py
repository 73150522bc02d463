"""The operations on the journal of a workflow's run: reading it, recording steps, and signals."""

from typing import Annotated, Any, Final

import msgspec

from dss.base.errors import Forbidden, Invalid, TooLarge
from dss.base.journals import (
    PARENT_HEADER,
    Count,
    JournalPage,
    JsonText,
    RunState,
    Signal,
    Step,
    StepName,
)
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, HEADERS_MAX
from dss.base.task_formats import RESULTS_PREFIX
from dss.base.task_ids import ID_HEADER, KIND_HEADER, OWN_FRAMEWORKS, RETRY_HEADER, parse_kind
from dss.server.api.common.callers import Caller
from dss.server.api.common.permissions import Permission, Requirement
from dss.server.api.common.requests import check_name
from dss.server.api.common.routes import Operation, Route
from dss.server.api.queues.execution import (
    QUEUE_PATH,
    READ_ERRORS,
    WRITE_ERRORS,
    BodyRenderer,
    on_queue,
    serve,
)
from dss.server.api.queues.schemas import MessageFields, Receipt, with_options
from dss.server.api.queues.task_results import to_read_results
from dss.server.api.queues.task_schemas import TaskText
from dss.server.config.scopes import CACHE_READ, QUEUE_RECEIVE, QUEUE_SEND
from dss.server.core.machine import DECODE_ERRORS, Result
from dss.server.core.queues.commands import DedupId, Key, Message
from dss.server.core.queues.workflows.commands import (
    GatherAction,
    GatherChange,
    Signalled,
    Suspension,
    Total,
)
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import with_delivery_options
from dss.server.services.queues.workflows.parts import Child

_SEND_CHILD: Final = Operation(
    permission=Permission(QUEUE_SEND, lambda queue: (Requirement(QUEUE_SEND, queue),))
)
_READ_CHILD: Final = Operation(permission=Permission(CACHE_READ, to_read_results))
_NODE_HEADERS: Final = frozenset({ID_HEADER, RETRY_HEADER, PARENT_HEADER})
_check_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


class ReadJournalRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Selects a page of a run's journal."""

    receipt: Receipt
    """The receipt of the run's message."""
    after: Count = 0
    """The `after` of the previous page, or 0 for the first one."""
    gathers: Annotated[list[StepName], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] | None = None
    """The gathers that the last page describes, or null for all."""


class NewChild(MessageFields, forbid_unknown_fields=True, kw_only=True):
    """A task that a run sends and waits for. It can have no `dedup_id` and no `unique_id`."""

    index: Count
    """The child's position in the gather."""
    queue: str
    """The child's queue."""
    body_json: JsonText
    """The message's body as JSON text."""


class GatherRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Creates a gather, or changes it."""

    name: StepName
    """The name of the gather's step."""
    total: Total
    """The number of children in all requests together."""
    fail_fast: bool = True
    """If true, the first child that ends without success cancels the others."""
    key: Key | None = None
    """The key that the children inherit, unless they have their own, or their queue is ordered or
    has several partitions. Null for none.
    """
    action: GatherAction = "send"
    """`retry` first makes all children without a success unsent, and needs a gather that is done.
    `cancel` cancels the unfinished children.
    """
    children: Annotated[list[NewChild], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = []
    """Some of the children. Those that the gather has already are ignored."""


class RecordStepsRequest(msgspec.Struct, forbid_unknown_fields=True):
    """One write to a run's journal, which is applied completely or not at all."""

    receipt: Receipt
    """The receipt of the run's message."""
    writes: Count
    """The journal's `writes` before this request. A retry states the same number."""
    steps: Annotated[list[Step], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = []
    """The entries to append."""
    gather: GatherRequest | None = None
    """The gather to create or change, or null for none."""
    suspend: Suspension | None = None
    """How the run waits after this write, or null to keep the lease."""


class SignalRunRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A signal for a run."""

    id: TaskText
    """The run's task id."""
    signal: StepName
    """The signal's name."""
    value: Any = None
    """The signal's value, which is any JSON value. Null is a value too."""
    value_json: JsonText | None = None
    """The value as JSON text, which keeps its numbers exact. If null, `value` applies."""
    hints: Any = None
    """What restores the types of the value in a Python worker, or null for nothing."""
    name: TaskText | None = None
    """The workflow's name. A run of another workflow is then unknown. If null, any run matches."""
    dedup_id: DedupId | None = None
    """A run accepts only one signal with this name and id, so that the request can be retried. If
    null, every request adds a signal.
    """


async def _read(
    service: QueueService, queue: str, args: ReadJournalRequest, _: BodyRenderer
) -> Result:
    return 200, await service.journals.read(queue, args.receipt, args.after, args.gathers)


async def _record(
    service: QueueService, queue: str, args: RecordStepsRequest, caller: Caller
) -> Result:
    change = None
    if (gather := args.gather) is not None:
        for name in {child.queue for child in gather.children}:
            check_name(name)
            _authorize_child(caller, gather.name, name)
        children = [_child_of(service, new, at) for at, new in enumerate(gather.children)]
        parts = await service.journals.parts(children, gather.key)
        change = GatherChange(gather.name, gather.total, gather.fail_fast, gather.action, parts)
    return await service.journals.record(
        queue, args.receipt, args.writes, args.steps, change, args.suspend
    )


def _authorize_child(caller: Caller, gather: str, queue: str) -> None:
    try:
        caller.authorize(_SEND_CHILD, queue)
        # The journal gets the child's result. A consumer of that queue could produce it itself.
        if not caller.may(QUEUE_RECEIVE, queue):
            caller.authorize(_READ_CHILD, queue)
    except Forbidden as error:
        raise Forbidden(
            f"gather {gather!r} has a child in queue {queue!r}, which needs {QUEUE_SEND}, and for "
            f"its result {CACHE_READ} on {RESULTS_PREFIX}{queue}/. But {error.message}",
            **error.extra,
        ) from None


def _child_of(service: QueueService, new: NewChild, position: int) -> Child:
    prefix = f"gather.children[{position}]."
    if new.dedup_id is not None or new.unique_id is not None:
        raise Invalid(
            f"{prefix[:-1]}: a child can have no dedup_id or unique_id, because its parent needs "
            "the child's own end. A child is sent once without them",
            field=prefix + ("unique_id" if new.dedup_id is None else "dedup_id"),
        )
    headers = {
        name: text for name, text in (new.headers or {}).items() if name not in _NODE_HEADERS
    }
    kind = parse_kind(headers.get(KIND_HEADER, ""))
    if kind is None or kind.framework not in OWN_FRAMEWORKS or len(headers) > HEADERS_MAX:
        raise Invalid(
            f"field '{prefix}headers': a child needs the header {KIND_HEADER} of a Worker's task "
            f"or workflow, and can have {HEADERS_MAX - 1} others",
            field=f"{prefix}headers",
        )
    message = Message(_json_bytes(new.body_json, f"{prefix}body_json"), False, headers, new.key)
    item = with_delivery_options(with_options(message, new, prefix, service.unix_ms))
    return Child(new.index, new.queue, item)


def _json_bytes(text: str, field: str) -> bytes:
    data = text.encode()
    if len(data) > BODY_BYTES_MAX:
        raise TooLarge(f"field {field!r} has over {BODY_BYTES_MAX:,} bytes", limit=BODY_BYTES_MAX)
    try:
        _check_json(data)
    except DECODE_ERRORS as error:
        raise Invalid(f"field {field!r} is not JSON: {error}", field=field) from None
    return data


async def _signal(
    service: QueueService, queue: str, args: SignalRunRequest, _: BodyRenderer
) -> Result:
    if args.value_json is not None and args.value is not None:
        raise Invalid("give either 'value' or 'value_json'", field="value")
    try:
        text = args.value_json or msgspec.json.encode(args.value).decode()
        hints_bytes = len(msgspec.msgpack.encode(args.hints))
    except (OverflowError, RecursionError, TypeError) as error:
        raise Invalid(f"the signal cannot be stored: {error}", field="value") from None
    _json_bytes(args.value_json if args.value_json is not None else text, "value_json")
    if hints_bytes > BODY_BYTES_MAX:
        raise TooLarge(f"field 'hints' has over {BODY_BYTES_MAX:,} bytes", limit=BODY_BYTES_MAX)
    signal = Signal(args.signal, text, args.hints)
    return 200, await service.journals.signal(queue, args.id, args.name, signal, args.dedup_id)


ROUTES: Final = (
    Route(
        name="run.signal", id="signal_run", method="POST", path=f"{QUEUE_PATH}/runs/signal",
        handler=serve, execute=_signal, permission=on_queue(QUEUE_SEND),
        request=SignalRunRequest, response=Signalled, errors=WRITE_ERRORS,
        summary="Send a signal to a run of a workflow",
    ),
    Route(
        name="run.read", id="read_journal", method="POST", path=f"{QUEUE_PATH}/runs/read",
        handler=serve, execute=_read, permission=on_queue(QUEUE_RECEIVE), bulk_read=True,
        request=ReadJournalRequest, response=JournalPage, errors=(*READ_ERRORS, 409),
        summary="Read the journal of a received run",
    ),
    Route(
        name="run.record", id="record_steps", method="POST", path=f"{QUEUE_PATH}/runs/record",
        handler=serve, execute=_record, permission=on_queue(QUEUE_RECEIVE), takes_caller=True,
        request=RecordStepsRequest, response=RunState, errors=WRITE_ERRORS,
        summary="Record steps and children of a received run, and let it wait",
    ),
)  # fmt: skip

"""Says what a bulk operation would do. The console and the CLI show this in their confirmations."""

from collections import Counter
from collections.abc import Iterator
from typing import Final, Literal

import msgspec

from dss.base.errors import Invalid
from dss.base.names import is_internal_queue
from dss.server.api.common.routes import Route
from dss.server.api.queues.browsing import DeadMatch, SearchText
from dss.server.api.queues.cutoffs import render_cutoff
from dss.server.api.queues.execution import QUEUE_PATH, READ_ERRORS, BodyRenderer, on_queue, serve
from dss.server.api.queues.task_schemas import CancelledState, TaskText
from dss.server.config.scopes import QUEUE_MANAGE
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import Key, Name
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.search import Filter
from dss.server.services.queues.admin.previews import Counts, Kind, Request
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.tasks.bulk_cancellations import Conditions

_CONDITIONS: Final = {
    "purge": {"key"},
    "delete": set[str](),
    "redrive": {*DeadMatch.__struct_fields__, "to"},
    "drop": set(DeadMatch.__struct_fields__),
    "cancel": {"name", "key", "state", "search", "substring"},
}
_VERBS: Final = {"redrive": "redrives", "cancel": "cancels"}
_NOUNS: Final = {
    Kind.WAITING: "waiting message{s}",
    Kind.LEASED: "running or prefetched message{s}",
    Kind.DEAD: "dead letter{s}",
    Kind.MOVED: "dead letter{s} from {others}",
    Kind.CHILDREN: "child task{s} of workflows",
    Kind.ORPHANS: "dead letter{s} from {others}",
    Kind.HISTORY: "ended task{s}",
    Kind.SCHEDULES: "stored schedule{s}",
}
_OWN_NOUNS: Final[dict[str, dict[Kind, str]]] = {
    "delete": {Kind.WAITING: "message{s}"},
    "cancel": {Kind.WAITING: "waiting task{s}", Kind.LEASED: "running task{s}"},
}
_WHY_KEPT: Final = {
    Kind.LEASED: ", unless a consumer requeues one first",
    Kind.CHILDREN: ", because a run may have handled the failure. Redrive the failed run to retry "
    "its children, or redrive a child by itself",
    Kind.ORPHANS: ", for lack of a queue to return to. `dss queue redrive --to` names another one",
}


class PreviewRequest(DeadMatch, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    operation: Literal["purge", "delete", "redrive", "drop", "cancel"]
    to: Name | None = None
    key: Key | None = None
    name: TaskText | None = None
    state: CancelledState | None = None
    search: SearchText | None = None
    substring: bool = False


class Preview(msgspec.Struct):
    """What an operation would do now."""

    changed: dict[str, int]
    """How much it would delete, redrive or cancel, by kind: `waiting`, `leased`, `dead`, `moved`
    (dead letters from other queues), `history` and `schedules`. A count of 0 is absent.
    """
    kept: dict[str, int]
    """How much it would leave out, by the same kinds, and `children` (of workflows) and `orphans`
    (moved dead letters whose queue no longer exists).
    """
    is_complete: bool
    """False if there was too much to count. The counts are then lower bounds."""
    effect: str
    """The changes, as a sentence for people."""
    exceptions: list[str]
    """A sentence for each kind in `kept`."""
    notes: list[str]
    """Sentences about the other consequences."""
    cutoff: str | None
    """Pass this to a purge, redrive or drop, so that it leaves later messages alone. Null for the
    other operations.
    """


async def _preview(
    service: QueueService, queue: str, args: PreviewRequest, _: BodyRenderer
) -> Result:
    operation = args.operation
    if unknown := msgspec.to_builtins(args).keys() - {"operation", *_CONDITIONS[operation]}:
        field = min(unknown)
        raise Invalid(f"field {field!r} does not apply to the operation {operation}", field=field)
    entry = await service.get(queue)
    counts = await _count(service, queue, args)
    left_out = "Not redriven" if operation == "redrive" else "Not deleted"
    has_cutoff = counts.cutoff is not None and operation != "delete"
    return 200, Preview(
        dict(counts.changed),
        dict(counts.kept),
        counts.is_complete,
        _effect(operation, counts, args.source or None),
        [
            f"{left_out}: {text}{_WHY_KEPT.get(kind, '')}."
            for kind, text in _amounts(
                operation, counts.kept, counts.is_complete, args.source or None
            )
        ],
        list(_notes(service, operation, entry, counts)),
        render_cutoff(counts.cutoff or {}) if has_cutoff else None,
    )


async def _count(service: QueueService, queue: str, args: PreviewRequest) -> Counts:
    if args.operation == "cancel":
        search = (args.search or "").strip()
        conditions = Conditions(args.name, args.key, args.state, search, not args.substring)
        return await service.count_cancelled(queue, conditions)
    if args.to is not None:
        await service.get(args.to)
    wanted = args.to_filter() if args.key is None else Filter(key=key_hash(args.key))
    return await service.previews.count(Request(queue, args.operation, wanted, args.to))


def _amounts(
    operation: str, counts: Counter[str], is_complete: bool, source: str | None
) -> Iterator[tuple[Kind, str]]:
    """Yield each kind that has a count, with a text such as "3 dead letters"."""
    bound = "" if is_complete else "at least "
    for kind, noun in (_NOUNS | _OWN_NOUNS.get(operation, {})).items():
        if count := counts[kind]:
            others = "other queues" if source is None else source
            yield kind, f"{bound}{count:,} {noun.format(s='s' * (count != 1), others=others)}"


def _effect(operation: str, counts: Counts, source: str | None) -> str:
    verb = _VERBS.get(operation, "deletes")
    texts = [text for _, text in _amounts(operation, counts.changed, counts.is_complete, source)]
    if operation == "delete":
        texts.insert(0, "the queue with its settings")
    if not texts and not counts.is_complete:
        return f"There is too much to count, so this {verb} an unknown number of messages."
    *others, last = texts or ["nothing"]
    return f"This {verb} {', '.join(others)}{' and ' * bool(others)}{last}."


def _notes(
    service: QueueService, operation: str, entry: QueueEntry, counts: Counts
) -> Iterator[str]:
    settings = entry.settings
    if counts.has_workflows and operation != "redrive" and any(counts.changed.values()):
        cleanup = "and cleans up" if operation == "cancel" else "without cleaning up"
        yield (
            f"A workflow's run among them cancels its children in all queues, {cleanup}. A child "
            "among them counts as failed in its parent."
        )
    if operation == "cancel":
        # A retry can be a new message, so a cutoff would let the counted tasks escape.
        yield "It also cancels the tasks that match by the time you confirm."
        return
    if operation == "delete":
        yield "It also deletes whatever arrives before you confirm. This cannot be undone."
        if settings.dead_letter_queue:
            yield f"The dead letters that have moved to {settings.dead_letter_queue} stay there."
        if settings.managed is not None:
            yield f"{settings.managed.by} declares the queue, so it is created again, empty."
    if operation in ("purge", "delete") and is_internal_queue(entry.name):
        yield "This internal queue records which queues Celery's exchanges route to."
    if operation == "delete" or not counts.changed:
        return
    if operation == "redrive":
        yield "Each gets a new set of delivery attempts."
    elif settings.history_ms:
        yield "The queue's history keeps their contents."
    else:
        yield "This cannot be undone."
    if counts.changed[Kind.MOVED] or (operation == "purge" and _takes_letters(service, entry.name)):
        # A moved letter has no time of death, and keeps its old sequence number.
        yield "It can include dead letters that arrive from other queues before you confirm."
    if counts.changed[Kind.WAITING]:
        yield "Messages that are sent from now on stay."


def _takes_letters(service: QueueService, queue: str) -> bool:
    entries = filter(None, map(service.known, service.queue_names()))
    return any(entry.settings.dead_letter_queue == queue for entry in entries)


_QUERY: Final = {
    "operation": "`purge`, `delete` (the queue), `redrive`, `drop` or `cancel` (many tasks)",
    **{
        name: f"As in the `match` of a redrive or drop: only dead letters with this `{name}`"
        for name in DeadMatch.__struct_fields__
    },
    "to": "The destination of a redrive",
    "key": "The key whose messages are purged or cancelled",
    **{
        name: f"The `{name}` of a cancellation" for name in ("name", "state", "search", "substring")
    },
}

ROUTE: Final = Route(
    id="preview_operation", method="GET", path=f"{QUEUE_PATH}/preview",
    handler=serve, execute=_preview, permission=on_queue(QUEUE_MANAGE),
    query=_QUERY, query_types=PreviewRequest, response=Preview, errors=(*READ_ERRORS, 409),
    summary="Count what a purge, deletion, redrive, drop or cancellation would change",
)  # fmt: skip

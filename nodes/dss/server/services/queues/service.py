"""The queue service of one node, which turns client requests into partition commands.

Acks are safe to retry: a second ack of the same receipt is reported as stale.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from dss.base.errors import Conflict, DssError, Unavailable
from dss.base.heartbeats import Heartbeat, Interruptions
from dss.base.limits import MIB
from dss.base.task_ids import ID_HEADER, KIND_HEADER
from dss.server.config.nodes import NodeConfig
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import Delivered, MessageWithOptions, QueueSettings
from dss.server.core.queues.machine import QueueMachine
from dss.server.engine.ports import Consensus, Seeds
from dss.server.observe.resources import Resources, request_budget
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.admin import previews
from dss.server.services.queues.admin.busiest_keys import BusiestKeys
from dss.server.services.queues.admin.cancelled_tasks import CancelledTasks
from dss.server.services.queues.admin.dead_letters import Group, Letters
from dss.server.services.queues.admin.finished import Finished
from dss.server.services.queues.admin.history import History, QueueSample
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.admin.key_stats import KeyReader
from dss.server.services.queues.admin.maintenance import Maintenance
from dss.server.services.queues.admin.management import Management
from dss.server.services.queues.admin.peek import Peeker, PeekRequest, Positions
from dss.server.services.queues.admin.restore import Restorer
from dss.server.services.queues.admin.statistics import Statistics, Stats
from dss.server.services.queues.capacity import Capacity
from dss.server.services.queues.fences import SendFences
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.polls import Polls
from dss.server.services.queues.receive.consumers import NO_CLIENT, Client, Consumers
from dss.server.services.queues.receive.downlinks import Downlinks
from dss.server.services.queues.receive.receiver import Receiver, ReceiveRequest
from dss.server.services.queues.receive.settlements import Settlements
from dss.server.services.queues.receive.workers import Workers
from dss.server.services.queues.record_budget import RecordBudget
from dss.server.services.queues.registry import PRESERVED_SETTINGS, Registry
from dss.server.services.queues.replicas.leadership import LeaderBalancer
from dss.server.services.queues.replicas.moves import Moves
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.replicas.placement import Placement
from dss.server.services.queues.replicas.reconcile import Reconciler
from dss.server.services.queues.restructure import Restructuring
from dss.server.services.queues.scheduler import Scheduler
from dss.server.services.queues.schedules.management import ScheduleManagement
from dss.server.services.queues.schedules.reads import ScheduleReader
from dss.server.services.queues.schedules.run_times import RunTimes
from dss.server.services.queues.schedules.runner import ScheduleRunner
from dss.server.services.queues.send.admission import Admission
from dss.server.services.queues.send.queue_limits import QueueLimits
from dss.server.services.queues.send.request_limits import limit_requests
from dss.server.services.queues.send.sender import OnSent, Sender
from dss.server.services.queues.send.unique_tasks import UniqueTasks
from dss.server.services.queues.tasks.attempts import Attempts
from dss.server.services.queues.tasks.bulk_cancellations import BulkCancellation, Conditions, Tally
from dss.server.services.queues.tasks.cancellations import Cancellations
from dss.server.services.queues.tasks.lookups import Lookups
from dss.server.services.queues.tasks.notifier import Notifier, Rights
from dss.server.services.queues.tasks.reruns import Reruns
from dss.server.services.queues.tasks.result_reads import ResultReads
from dss.server.services.queues.tasks.situations import Situations
from dss.server.services.queues.tasks.upkeep import Upkeep
from dss.server.services.queues.tasks.waiters import Waiters
from dss.server.services.queues.types import (
    AnyMessage,
    Counts,
    Leased,
    Outcome,
    SentRange,
    count_succeeded,
)
from dss.server.services.queues.workflows.courier import Couriers, Means
from dss.server.services.queues.workflows.journals import Journals
from dss.server.services.queues.workflows.timelines import Timelines
from dss.server.transport.ports import Transport


class QueueService:
    """The entry point for all queue operations. Any queue node can serve any request.

    Args:
        refusal: returns the error for a send or a receive in a Raft group whose data is in doubt.

    Attributes:
        settlements: ack, nack, reject, release and extend.
        management: withdraw, purge, and the redrive or deletion of dead letters.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        view: MetadataView,
        config: NodeConfig,
        resources: Resources,
        seeds: Seeds | None = None,
        requests: AdmissionControl | None = None,
        *,
        refusal: Callable[[int], DssError | None],
    ) -> None:
        partitions = self.partitions = Partitions(
            consensus, transport, view, config, self._became_ready, self._release_orphaned, seeds
        )
        self.capacity = Capacity(
            consensus, transport, partitions, resources, config.node_id, lambda: view.queue_nodes
        )
        self.record_budget = RecordBudget(partitions, self.capacity)
        admission = Admission(self.capacity, partitions, self.record_budget, refusal)
        self.admission = admission
        consensus.set_admission(admission)
        self.counts: defaultdict[str, Counts] = defaultdict(Counts)
        self.polls = Polls(transport, lambda: view.queue_nodes)
        self._scheduler = Scheduler(partitions, self.polls)
        self._letters = Letters(transport, partitions)
        self.previews = previews.Previews(transport, partitions)
        fences = SendFences()
        schedule_reader = ScheduleReader(transport, partitions)
        self._restructuring = Restructuring(
            transport,
            partitions,
            fences,
            lambda: view.queue_nodes,
            lambda queue: queue in self._sender.in_progress.values(),
            schedule_reader.has_any,
        )
        self._registry = Registry(
            transport,
            view,
            partitions,
            config.node_id,
            self.capacity.check_new_queue,
            self._check_fairness,
            self._restructuring,
        )
        self._maintenance = Maintenance(
            transport, partitions, view, self._registry, fences, lambda: view.queue_nodes
        )
        self.management = Management(partitions, self._letters, self._maintenance)
        self._downlinks = Downlinks(partitions)
        self.settlements = Settlements(
            partitions,
            self._registry,
            self._scheduler,
            self.counts,
            self._maintenance.used,
            admission.limit_reason,
            self._downlinks.confirm,
            self.record_budget.before_results,
        )
        self._statistics = Statistics(transport, partitions, self._layout)
        self.history = History(consensus, transport, partitions, lambda: view.queue_nodes)
        self.consumers = Consumers(transport, view, config.node_id)
        self.workers = Workers(transport, view, self.consumers)
        self.finished = Finished(transport, view)
        self._leaders = LeaderBalancer(consensus, transport, view, partitions, config.node_id)
        self._reconciler = Reconciler(view, partitions)
        self._view = view
        self.unix_ms = consensus.unix_ms
        requests = self.requests = requests or AdmissionControl()
        limit_requests(requests, self.capacity, lambda: len(view.queue_nodes))
        self.payloads = PayloadLoader(consensus, partitions.machines)
        self._cancelled_tasks = CancelledTasks(transport, partitions, self.payloads)
        self.restorer = Restorer(
            partitions, view, self._registry, self._maintenance, self._cancelled_tasks, self.unix_ms
        )
        self._receiver = Receiver(
            transport,
            partitions,
            self.polls,
            self._scheduler,
            requests.memory,
            self.payloads,
            config.node_id,
            refusal,
        )
        self._limits = QueueLimits(transport, partitions)
        self._sender = Sender(
            partitions,
            self._registry,
            self._scheduler,
            requests.writes,
            self._limits,
            UniqueTasks(partitions, self.payloads),
        )
        run_times = RunTimes()
        self.schedules = ScheduleManagement(
            partitions, schedule_reader, run_times, self._maintenance.before_send,
            self._sender.in_progress,
        )  # fmt: skip
        self._schedule_runner = ScheduleRunner(partitions, self._limits, run_times, self.known)
        self._peeker = Peeker(transport, self.partitions, self.payloads)
        self.waiters = Waiters(request_budget(resources.memory_limit) // 2)
        self.result_reads = ResultReads(partitions, self.waiters)
        self._lookups = Lookups(transport, partitions, self.payloads, self._peeker, self.waiters)
        situations = self.situations = Situations(self._lookups, partitions, self._registry.get)
        self.attempts = Attempts(transport, view, self.workers, self.finished, self.unix_ms)
        notifier = self.notifier = Notifier(transport, view, self.send, self.unix_ms)
        self.cancellations = Cancellations(
            partitions, situations, self.attempts, self.workers, self.finished, notifier
        )
        self.reruns = Reruns(
            partitions, situations, self.attempts, self.management, notifier, self.send
        )
        self._upkeep = Upkeep(partitions, view, self.capacity, self.workers, situations, notifier)
        self.timelines = Timelines(transport, partitions, self.payloads)
        self.journals = Journals(
            transport, partitions, self._registry, self.payloads, situations, self.timelines
        )
        means = Means(
            partitions, self._registry, self.payloads, self._limits, self.workers, self.timelines,
            self._maintenance.before_send, fences={},
        )  # fmt: skip
        self._couriers = Couriers(means)
        partitions.on_workflows = self._couriers.applied
        partitions.on_ended = self._tasks_ended
        partitions.on_step_down = self._stepped_down
        self.shared_reasons: dict[str, tuple[float, Any]] = {}
        """When each queue's last explanation of its backlog expires, and that explanation."""
        self.busiest_keys = BusiestKeys(transport, partitions, self.payloads)
        self.keys = KeyReader(transport, partitions)
        self.moves = Moves(
            consensus, transport, view, partitions, config.node_id, admission.check_move
        )
        self.placement = Placement(consensus, transport, view, partitions, self.moves)

    async def start(self) -> None:
        self.capacity.start()
        self._registry.start()
        self._restructuring.start()
        self._receiver.start()
        self._peeker.start()
        self._lookups.start()
        self.timelines.start()
        self.journals.start()
        self._cancelled_tasks.start()
        self.attempts.start()
        self.record_budget.start()
        self._upkeep.start()
        self._letters.start()
        self.previews.start()
        self.busiest_keys.start()
        self.keys.start()
        self.placement.start()
        self._limits.start()
        self.schedules.reader.start()
        self._schedule_runner.start()
        self._maintenance.start()
        self._statistics.start()
        self.consumers.start()
        self.workers.start()
        self.finished.start()
        self.polls.start()
        await self.partitions.start()
        await self.history.start()
        self._reconciler.start()
        self._leaders.start()
        self.moves.start()
        self._view.on_change(self._forget_deleted_queues)

    async def stop(self) -> None:
        """Stop the background tasks, and end all long polls."""
        self.capacity.stop()
        self._maintenance.stop()
        self._schedule_runner.stop()
        self._upkeep.stop()
        self._couriers.stop()
        self.record_budget.stop()
        self.waiters.stop()
        self.result_reads.stop()
        self._reconciler.stop()
        self._leaders.stop()
        self.polls.stop()
        self._receiver.stop()
        self._downlinks.stop()
        self.payloads.stop()
        await self.moves.stop()
        await self.history.stop()
        self.partitions.stop()

    def readiness(self) -> str | None:
        return self.partitions.readiness()

    def bypass(self, stale: set[int], lacking: set[str]) -> None:
        """Stop relying on the local replicas of some Raft groups, and on peers that lack space."""
        self.partitions.bypass(stale)
        self.admission.left_behind = lacking

    def status(self) -> dict[str, Any]:
        return {
            "partitions": len(self.partitions.machines),
            "leading": len(self.partitions.led),
            "metadata_version": self._view.version,
            "queues": len(self._view.queues),
            "waiting_receives": self.polls.waiting,
        }

    # --- queues -------------------------------------------------------------------------

    async def put(
        self, name: str, settings: QueueSettings, named: tuple[str, ...] = PRESERVED_SETTINGS
    ) -> tuple[QueueEntry, bool]:
        """Create a queue or replace its settings. Return (the queue's definition, created).

        See `Registry.put`.
        """
        entry, created = await self._registry.put(name, settings, named)
        self._maintenance.used(entry)
        return entry, created

    async def change(
        self, name: str, settings: QueueSettings, named: tuple[str, ...]
    ) -> tuple[QueueEntry, bool]:
        """Update only the `named` settings, creating the queue if needed.

        Return (the queue's definition, created).
        """
        entry, created = await self._registry.change(name, settings, named)
        self._maintenance.used(entry)
        return entry, created

    async def _check_fairness(self, entry: QueueEntry, fair: bool) -> None:
        """Refuse a change of `fair` that would exhaust the memory, or delete a key's settings."""
        if fair:
            await self._check_fair_memory(entry)
            return
        for one in await self.keys.overrides(entry):
            if one.paused or one.max_in_flight or one.rate:
                raise Conflict(
                    "fair_fixed",
                    f"queue {entry.name!r} must stay fair while keys such as {one.key!r} are "
                    "paused or have their own limits. Resume them and remove those limits first",
                )

    async def _check_fair_memory(self, entry: QueueEntry) -> None:
        fullest = min(self.capacity.reports(), key=lambda report: report.memory.free)
        free = max(0, fullest.memory.free)
        if await self.keys.fair_memory(entry, free) > free:
            raise Conflict(
                "too_many_keys",
                f"queue {entry.name!r} cannot become fair: its keys need more than the "
                f"{free // MIB} MiB that {fullest.node_id} has free. Reduce the backlog first",
            )

    async def delete(self, name: str) -> None:
        """Delete a queue and all its messages. Raises RemoteError 404 `unknown_queue`."""
        await self._registry.delete(name)

    async def get(self, name: str) -> QueueEntry:
        """Return the queue's definition. Raises the same errors as `Registry.get`."""
        return await self._registry.get(name)

    def known(self, name: str) -> QueueEntry | None:
        """Return the queue's definition if this node has it, without a request."""
        return self._view.queues.get(name)

    async def list_queues(self) -> list[QueueEntry]:
        """Return all queue definitions, sorted by name.

        The lock nodes store the definitions. If none of them responds, the list may be stale.
        """
        return await self._registry.all()

    def queue_names(self) -> list[str]:
        """Return the names of all queues, as far as this node knows them.

        Until the lock nodes have responded after a start, the names come from a local replica.
        """
        machines = self.partitions.machines.values()
        if self._view.version or not machines:
            return list(self._view.queues)
        return list(next(iter(machines)).queues())

    def paused_queues(self) -> dict[str, bool]:
        """Return whether each queue is paused, according to this node's copy of the metadata."""
        return {name: entry.settings.paused for name, entry in self._view.queues.items()}

    def better_node(self, queue: str, client_id: str) -> str | None:
        """Return the node to which a client should send the queue's requests, if not this one."""
        entry = self._view.queues.get(queue)
        return None if entry is None else self.partitions.better_node(entry, client_id)

    # --- sending ------------------------------------------------------------------------

    async def send(self, queue: str, messages: Sequence[AnyMessage]) -> Sequence[Outcome]:
        """Send a batch, and return one outcome per message, in order. See `Sender.send`."""
        entry = self._view.queues.get(queue) or await self._registry.get(queue)
        if self._view.unconfirmed:
            raise Unavailable(self._view.unconfirmed, retry_after_ms=1_000)
        self._maintenance.before_send(entry)
        return await self._count_sent(queue, self._sender.send(entry, messages))

    def check_task_headers(self, messages: Sequence[AnyMessage]) -> None:
        """Raise if a message has a task id that the partitions would not index yet."""
        for message in messages:
            content = message.message if isinstance(message, MessageWithOptions) else message
            if content.headers and ID_HEADER in content.headers and KIND_HEADER in content.headers:
                self.partitions.require_task_records()
                return

    def try_send(self, queue: str, messages: Sequence[AnyMessage], on_sent: OnSent) -> bool:
        """Do as `send` without a task. Return False instead if the send may have to wait."""
        entry = self._view.queues.get(queue)
        if entry is None or self._view.unconfirmed:
            return False
        self._maintenance.before_send(entry)

        def count(sent: SentRange | Awaitable[Sequence[Outcome]]) -> None:
            if isinstance(sent, SentRange):
                self.counts[queue].sent += len(messages)
                on_sent(sent)
            else:
                on_sent(self._count_sent(queue, sent))

        return self._sender.try_send(entry, messages, count)

    async def _count_sent(
        self, queue: str, sending: Awaitable[Sequence[Outcome]]
    ) -> Sequence[Outcome]:
        outcomes = await sending
        self.counts[queue].sent += count_succeeded(outcomes)
        return outcomes

    # --- receiving ----------------------------------------------------------------------

    async def receive(
        self,
        queue: str,
        max_messages: int,
        wait_ms: int,
        visibility_ms: int | None,
        disconnected: Callable[[], bool] = lambda: False,
        client: Client = NO_CLIENT,
        provisional: bool = False,
        on_wake: Callable[[], None] | None = None,
    ) -> list[Leased]:
        """Lease up to `max_messages`, waiting up to `wait_ms` for the first one.

        If the call is cancelled, any messages that it leased are released without counting an
        attempt.

        Args:
            disconnected: returns True once the client can no longer get the response. The receive
                then ends and releases its messages.
            client: the connection to list as a consumer of the queue.
            provisional: see `Receive.provisional`.
            on_wake: is called after each wait. No returned message was leased before that call.
        """
        entry = self._view.queues.get(queue) or await self._registry.get(queue)
        self._maintenance.used(entry)
        request = ReceiveRequest(
            queue,
            max_messages,
            visibility_ms,
            wait_ms > 0,
            self._downlinks.window(client, provisional),
            provisional=provisional,
        )
        consumer, leased = self.consumers.of(queue, client), []
        consumer.waiting += 1
        consumer.is_worker |= provisional
        try:
            leased = await self._receiver.receive(
                request, wait_ms, self._view, disconnected, lambda: consumer.leases.known, on_wake
            )
        finally:
            consumer.end_receive(len(leased), visibility_ms)
        if leased:
            if provisional:
                consumer.remember(leased)
            lease_ms = visibility_ms or entry.settings.visibility_ms
            self._downlinks.track(client, provisional, queue, leased, lease_ms)
            counts = self.counts[queue]
            counts.received += len(leased)
            counts.redelivered += len([one for one in leased if one.delivered.deliveries > 1])
        return leased

    async def heartbeat(self, queue: str, client: Client, heartbeat: Heartbeat) -> Interruptions:
        """Store a worker's heartbeat, and return the attempts that it is to cancel."""
        await self._registry.get(queue)
        self.finished.record(queue, client.process or client.host, heartbeat)
        return Interruptions(self.workers.record(queue, client, heartbeat), self.unix_ms())

    def release_undelivered(self, queue: str, leased: Sequence[Leased]) -> None:
        """Requeue messages that `receive` leased but that never reached the client."""
        self._receiver.release_undelivered(queue, leased)

    def undo_receive(
        self, queue: str, client: Client, deliveries: Sequence[tuple[int, int, int]]
    ) -> None:
        """Requeue the messages of a response that `client` has discarded."""
        self.consumers.of(queue, client).settle(len(deliveries))
        self._receiver.release_deliveries(queue, deliveries)

    def _became_ready(self, queue: str, partition: int) -> None:
        self._scheduler.became_ready(queue, partition)
        self._receiver.unknown_tasks.watch(queue, partition)

    def _release_orphaned(self, queue: str, partition: int, messages: list[Delivered]) -> None:
        self.release_undelivered(queue, [Leased(partition, one) for one in messages])

    # --- tasks --------------------------------------------------------------------------

    async def cancel_many(
        self, queue: str, conditions: Conditions, wait_ms: int, rights: Rights
    ) -> Tally:
        """Cancel the tasks that meet `conditions`, and wait up to `wait_ms` for the leased ones."""
        return await self._cancellation(await self.get(queue), conditions, rights).run(wait_ms)

    async def count_cancelled(self, queue: str, conditions: Conditions) -> previews.Counts:
        """Count the tasks that `cancel_many` would cancel."""
        no_rights = Rights(lambda _: False, lambda _: False)
        return await self._cancellation(await self.get(queue), conditions, no_rights).count()

    def _cancellation(
        self, entry: QueueEntry, conditions: Conditions, rights: Rights
    ) -> BulkCancellation:
        return BulkCancellation(
            self.partitions, self._peeker, self.situations, self.cancellations, self.notifier,
            entry, conditions, rights,
        )  # fmt: skip

    def _tasks_ended(self, machine: QueueMachine) -> None:
        if machine.cancelled_later:
            self._upkeep.complete_later(machine)
        if machine.lifted:
            self._upkeep.lift_elsewhere(machine)
        self.waiters.wake_ended(machine)

    def _stepped_down(self, partition: int) -> None:
        self._couriers.stepped_down(partition)
        self.waiters.wake_where(lambda waiter: waiter.machine.partition == partition)

    # --- dead letters -------------------------------------------------------------------

    async def dead_letters(
        self, request: PeekRequest
    ) -> tuple[list[PeekedItem], tuple[int, int] | None]:
        """Return a page of dead letters, and the cursor of the next page or None."""
        return await self._peeker.dead(await self.get(request.queue), request)

    async def dead_groups(
        self, queue: str, source: str | None, limit: int
    ) -> tuple[list[Group], int]:
        """Return the largest groups of dead letters, and the number of other dead letters."""
        return await self._letters.groups(await self.get(queue), source, limit)

    # --- inspection ---------------------------------------------------------------------

    async def peek(self, request: PeekRequest) -> tuple[list[PeekedItem], Positions | None]:
        """Return a page of messages without leasing them, and the next page's cursor or None."""
        return await self._peeker.peek(await self.get(request.queue), request)

    async def stats(self, names: Sequence[str]) -> dict[str, Stats]:
        """Return the statistics of each named queue, summed over all partitions.

        See `Statistics.collect`.
        """
        found = await self._statistics.collect(names)
        for name, stats in found.items():
            entry = self._view.queues.get(name)
            ready = 0 if entry and entry.settings.paused else stats["ready"] - stats["throttled"]
            stats["demand"] = stats["leased"] + ready
        return found

    async def figures(self, figure: str) -> dict[str, int]:
        """Return one statistic of many queues, to sort them by. See `Statistics.figures`."""
        return await self._statistics.figures(figure)

    async def recent_counts(self, queue: str) -> list[QueueSample]:
        """Return the queue's counts of the last 15 minutes. See `History.collect`."""
        return await self.history.collect(queue, self.partitions.layout(await self.get(queue)))

    def _layout(self, queue: str) -> Sequence[int]:
        entry = self._view.queues.get(queue)
        return self.partitions.layout(entry) if entry is not None and self._view.table else ()

    def _forget_deleted_queues(self) -> None:
        for name in [name for name in self.counts if name not in self._view.queues]:
            del self.counts[name]
        self.shared_reasons.clear()
        self.waiters.wake_where(lambda waiter: waiter.queue not in self._view.queues)

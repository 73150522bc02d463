"""Model-checks the small cache scenarios, and confirms that the checker finds planted bugs.

`python -m simulation.cache` also checks the larger scenarios.
"""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from dss.server.core.mesi import agent, directory, takeover
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.effects import FOREVER_MS, LinkUp, Send
from dss.server.core.mesi.entries import DedupWindow, Entry, Txn
from dss.server.core.mesi.leases import Leases
from dss.server.core.mesi.load_leases import LoadLeaseTable
from dss.server.core.mesi.messages import Invalidate, OwnershipAck, OwnershipCheck
from dss.server.core.mesi.near import NearTracker
from dss.server.core.mesi.ownership import OwnershipLease
from dss.server.core.mesi.states import Phase, State
from dss.server.core.mesi.takeover import Takeover, TakeoverMonitor
from helpers.marks import slow_after
from simulation.cache.model import Scenario
from simulation.cache.scenarios import DIRECT, LONG, QUICK
from simulation.cache.search import search
from simulation.zoo.search import BROKEN_PATCH_ERRORS

SCENARIOS = {scenario.name: scenario for scenario in (*QUICK, *LONG)}


@pytest.mark.parametrize("scenario", slow_after(2, QUICK), ids=lambda scenario: scenario.name)
def test_every_order__is_coherent_and_linearizable_and_terminates(
    scenario: Scenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = Mock(wraps=Directory._written_directly)
    monkeypatch.setitem(directory.TABLE, (Phase.WRITING_DIRECTLY, directory.StoreWritten), written)
    found = search(scenario)
    assert found.complete
    assert found.worlds > found.ends > 0
    if scenario in DIRECT:
        assert b"a" in {call.args[2].message.value for call in written.call_args_list}


def write_granted_before_it_is_stored(patch: pytest.MonkeyPatch) -> None:
    write = Directory._write

    def buggy(self: Directory, entry: Entry, txn: Txn, now_ms: int) -> None:
        write(self, entry, txn, now_ms)
        self._send_grant(entry, txn, State.I, txn.record, now_ms)

    patch.setattr(Directory, "_write", buggy)


def invalidation_not_awaited(patch: pytest.MonkeyPatch) -> None:
    send_and_await = Directory._send_and_await

    def buggy(self: Directory, entry: Entry, txn: Txn, messages: Any, now_ms: int) -> None:
        if entry.phase is Phase.INVALIDATING:
            for peer, message in messages.items():
                self._send(peer, message)
            self._advance(entry, txn, now_ms)
        else:
            send_and_await(self, entry, txn, messages, now_ms)

    patch.setattr(Directory, "_send_and_await", buggy)


def load_lease_survives_a_delete(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LoadLeaseTable, "on_write", lambda self, entry: None)


def invalidated_copy_stays(patch: pytest.MonkeyPatch) -> None:
    """Patch the transition table, because it holds a reference to the original method."""

    def buggy(self: Agent, line: Any, message: Invalidate, now_ms: int) -> None:
        ack = agent.InvalidateAck(line.key, self.epoch, message.home_boot, message.txn)
        self._send(self._home_of(line.key), ack)

    patch.setitem(agent.TABLE, (State.S, Invalidate), buggy)


def duplicate_request_is_executed_twice(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(DedupWindow, "is_new", lambda self, request, floor: True)


def lease_counts_from_the_response(patch: pytest.MonkeyPatch) -> None:
    extend = Leases.extend
    patch.setattr(
        Leases, "extend", lambda self, home, sent_ms, now_ms: extend(self, home, now_ms, now_ms)
    )


def unknown_write_is_treated_as_not_applied(patch: pytest.MonkeyPatch) -> None:
    def buggy(self: Directory, entry: Entry, txn: Txn, event: Any, *args: Any) -> None:
        self._finish_not_applied(entry, txn, event, args[-1])

    patch.setitem(directory.TABLE, (Phase.WRITING, directory.StoreFailed), buggy)


def direct_write_ignores_other_copies(patch: pytest.MonkeyPatch) -> None:
    def buggy(self: Directory, key: str, now_ms: int) -> bool:
        return key in self._entries and self._entries[key].txn is None

    patch.setattr(Directory, "allows_direct_write", buggy)


def read_overtakes_a_direct_write(patch: pytest.MonkeyPatch) -> None:
    """Serve the home's old copy while the write is pending."""
    start = Agent.start_direct_write

    def buggy(self: Agent, op: Any, now_ms: int) -> Any:
        message = start(self, op, now_ms)
        if message and self._lines[op.key].state is State.S_M:
            self._lines[op.key].state = State.M
        return message

    patch.setattr(Agent, "start_direct_write", buggy)
    patch.setattr(Agent, "check_invariants", lambda self: None)
    patch.setitem(agent.TABLE, (State.M, agent.DirectGrant), Agent._granted_directly)


def load_lease_survives_a_direct_write(patch: pytest.MonkeyPatch) -> None:
    on_direct_write = Directory.on_direct_write

    def buggy(self: Directory, message: Any, now_ms: int) -> None:
        with pytest.MonkeyPatch.context() as inner:
            load_lease_survives_a_delete(inner)
            on_direct_write(self, message, now_ms)

    patch.setattr(Directory, "on_direct_write", buggy)


def unknown_direct_write_is_not_fenced(patch: pytest.MonkeyPatch) -> None:
    def buggy(self: Directory, entry: Entry, txn: Txn, event: Any, *args: Any) -> None:
        if not event.unknown:
            self._write_failed(entry, txn, event, *args)
            return
        self._finish_refused(entry, txn, 504, "indeterminate", "", args[-1])

    patch.setitem(directory.TABLE, (Phase.WRITING_DIRECTLY, directory.StoreFailed), buggy)


def copy_of_a_direct_write_is_not_tracked(patch: pytest.MonkeyPatch) -> None:
    def buggy(self: Directory, entry: Entry, *args: Any) -> None:
        self._written_directly(entry, *args)
        if entry.txn is None:
            self._remove_sharer(entry, self.me)

    patch.setitem(directory.TABLE, (Phase.WRITING_DIRECTLY, directory.StoreWritten), buggy)


def restarted_home_serves_at_once(patch: pytest.MonkeyPatch) -> None:
    made = Directory.__init__

    def buggy(self: Directory, *args: Any, **named: Any) -> None:
        made(self, *args, **named)
        self.serving_from_ms = named["started_ms"]

    patch.setattr(Directory, "__init__", buggy)


def write_does_not_wait_for_clients(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(NearTracker, "defer", lambda self, event, now_ms: False)


def restarted_home_does_not_wait_for_clients(patch: pytest.MonkeyPatch) -> None:
    defer = NearTracker.defer

    def buggy(self: NearTracker, event: Any, now_ms: int) -> bool:
        return type(event) is not LinkUp and defer(self, event, now_ms)

    patch.setattr(NearTracker, "defer", buggy)


def successor_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(takeover, "with_margin_ms", lambda lease_ms: 0)


def successor_does_not_wait_for_readers(patch: pytest.MonkeyPatch) -> None:
    waits = TakeoverMonitor._safe_at_ms

    def buggy(self: TakeoverMonitor, name: str, takeover: Takeover) -> int:
        takeover.readers.clear()
        return waits(self, name, takeover)

    patch.setattr(TakeoverMonitor, "_safe_at_ms", buggy)


def successor_forgets_its_takeover(patch: pytest.MonkeyPatch) -> None:
    """Make the successor forget its takeover when the home's next process connects."""
    on_link_up = TakeoverMonitor.on_link_up

    def buggy(self: TakeoverMonitor, event: LinkUp, now_ms: int) -> None:
        self._handover._handed_over.update(self._handover.requests)
        on_link_up(self, event, now_ms)

    patch.setattr(TakeoverMonitor, "on_link_up", buggy)


def ownership_lease_never_expires(patch: pytest.MonkeyPatch) -> None:
    recompute = OwnershipLease._recompute

    def buggy(self: OwnershipLease, now_ms: int) -> None:
        recompute(self, now_ms)
        self._agent.on_ownership_lease(FOREVER_MS, now_ms)

    patch.setattr(OwnershipLease, "_recompute", buggy)
    patch.setattr(OwnershipLease, "expire_if_due", lambda self, now_ms: None)


def successor_confirms_ownership_during_takeover(patch: pytest.MonkeyPatch) -> None:
    def buggy(
        self: TakeoverMonitor, peer: str, boot: str, message: OwnershipCheck, now_ms: int
    ) -> None:
        self._agent.emit(Send(peer, OwnershipAck(1, boot, message.sent_ms)))

    patch.setattr(TakeoverMonitor, "on_ownership_check", buggy)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bug", "scenario"),
    [
        (write_granted_before_it_is_stored, "reads, writes and a delete"),
        (invalidation_not_awaited, "reads, writes and a delete"),
        (load_lease_survives_a_delete, "load leases"),
        (invalidated_copy_stays, "conditions"),
        (duplicate_request_is_executed_twice, "a message is duplicated"),
        (duplicate_request_is_executed_twice, "a takeover duplicates a message"),
        (unknown_write_is_treated_as_not_applied, "the store fails"),
        (direct_write_ignores_other_copies, "direct writes"),
        (read_overtakes_a_direct_write, "direct writes"),
        (load_lease_survives_a_direct_write, "a direct write and loaders"),
        (unknown_direct_write_is_not_fenced, "a direct write fails"),
        (copy_of_a_direct_write_is_not_tracked, "direct writes"),
        (write_does_not_wait_for_clients, "a direct write and a near copy"),
        (lease_counts_from_the_response, "leases expire"),
        (restarted_home_serves_at_once, "the home restarts"),
        (write_does_not_wait_for_clients, "a client has a copy"),
        (write_does_not_wait_for_clients, "a client of the home has a copy"),
        (restarted_home_does_not_wait_for_clients, "a client has a copy, and the home restarts"),
        (successor_does_not_wait, "the home is cut off"),
        (successor_does_not_wait_for_readers, "the home is cut off and has a new reader"),
        (successor_forgets_its_takeover, "the home is killed and comes back"),
        (ownership_lease_never_expires, "the home is cut off"),
        (successor_confirms_ownership_during_takeover, "the home is cut off and has a link again"),
    ],
)
def test_broken_core__found(
    bug: Callable[[pytest.MonkeyPatch], None], scenario: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bug(monkeypatch)
    with pytest.raises(AssertionError, match=scenario) as found:
        search(SCENARIOS[scenario], worlds_max=200_000)
    assert not isinstance(found.value.__cause__, BROKEN_PATCH_ERRORS), found.value

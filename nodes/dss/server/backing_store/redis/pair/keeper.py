"""Watches both servers of a Redis pair, and changes their roles as decide.py describes."""

import asyncio
import logging
import secrets
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final

from msgspec.structs import replace

from dss.base.errors import Conflict, DssError, Invalid, Unavailable
from dss.base.tasks import TaskSet, supervised
from dss.server.backing_store.ports import RoleRecord
from dss.server.backing_store.redis.marks import Marks
from dss.server.backing_store.redis.pair import actions
from dss.server.backing_store.redis.pair.actions import Fenced
from dss.server.backing_store.redis.pair.decide import (
    Link,
    Step,
    View,
    Views,
    decide,
    promotion_refusal,
    superseded_by,
    unmatched_server,
)
from dss.server.backing_store.redis.pair.history import History
from dss.server.backing_store.redis.pair.probe import INTERVAL_S, SILENCE_S, Observation, Probe
from dss.server.backing_store.redis.pair.status import describe
from dss.server.backing_store.redis.pipeline import FAILURES, TIMED_OUT
from dss.server.backing_store.redis.server import RedisServer
from dss.server.common.store_status import PairStatus
from dss.server.core.metadata.commands import StoreRoles

log = logging.getLogger("dss.cache")

STEP_GRACE_S: Final = 0.4
"""How long a keeper waits after a change of the record, so that the step in progress can finish."""
PARTITION_GRACE_S: Final = 3.0
"""How long a keeper tolerates being cut off from a primary that still serves other cache nodes."""
STANDBY_GRACE_S: Final = 5.0
"""How long a restarted primary waits for its standby to start too, so that their data can be
compared before new writes make it diverge.
"""
REDIRECT_AFTER_S: Final = 5.0
"""A server that cannot connect to an outdated address of its primary gets the new one after this
time. The delay keeps keepers that see different addresses from interrupting each other.
"""
REFRESH_S: Final = 1.0
"""How often a keeper reads the record while the pair is healthy."""
BACKOFF_MAX_S: Final = 2.0
PROMOTION_TIMEOUT_S: Final = 8.0
FIRST_ADMISSION_TERM: Final = 4
"""Below this term, a pair is still forming, so two empty servers do not show a loss."""

_RESTART_FIRST: Final = (
    "restart the cache nodes before you promote {0}, or they discard its values as outdated"
)
_DONE: Final = {
    "run_alone": "%s is the primary, without a standby",
    "attach": "the other server is copying the data of %s",
    "admit": "%s has a complete standby",
}


class Keeper:
    """Implements `ports.Pair`.

    Args:
        on_moved: called when requests must go to the other server.
        on_loss: called when a server that may lack acknowledged writes has become the primary.

    Attributes:
        target: the name of the server that last could serve requests, or "".
    """

    def __init__(
        self,
        servers: Mapping[str, RedisServer],
        record: RoleRecord,
        history: History,
        marks: Marks,
        on_moved: Callable[[], None],
        on_loss: Callable[[], None],
        *,
        tls: bool,
    ) -> None:
        self.probes = {
            name: Probe(server, history, marks, self._on_probe) for name, server in servers.items()
        }
        self.target = ""
        self._record = record
        self._history = history
        self._resume_at: float | None = None
        self._on_moved = on_moved
        self._on_loss = on_loss
        self._aliases: dict[str, str] = {}
        """This node's name for each server that the record has called by another name."""
        self._has_renamed = False
        self._diverged = ""
        """The server that has data which is missing in the primary that this node last used."""
        self._tls = tls
        self._probed = asyncio.Event()
        self._mutex = asyncio.Lock()
        self._tasks = TaskSet()
        self._refreshed_at = 0.0
        self._step_error = ""

    def start(self) -> None:
        self._tasks.spawn(self._run(), "redis-keeper")
        for probe in self.probes.values():
            self._tasks.spawn(probe.run(), "redis-probe")
            self._tasks.spawn(probe.check_access(), "redis-access")

    async def stop(self) -> None:
        await self._tasks.stop()
        for probe in self.probes.values():
            probe.server.close()

    def status(self) -> PairStatus:
        roles = self._known()
        is_stuck = roles is not None and self._has_probed() and not self._due(roles, self._seen())
        error = self._step_error or self._record.problem
        if is_stuck and self._diverged and not self._serving():
            error = error or _RESTART_FIRST.format(self._diverged)
        views = self._views(roles or StoreRoles(), self._seen())
        return describe(self.probes, roles, views, self._serving(), error, is_stuck=is_stuck)

    # --- the server for requests ----------------------------------------------------------------

    def may_serve(self, name: str, seen: Observation) -> bool:
        """Return True for a primary, and for a first server that has not joined the pair yet."""
        first, second = self.probes
        if seen.is_primary or name != first:
            return seen.is_primary
        roles, other = self._known() or StoreRoles(), self.probes[second].seen
        is_paired = roles.standby or roles.primary == second or (other and other.has_role)
        has_lost_data = not seen.keys and (roles.primary or (other and other.keys))
        is_usable = seen.is_alone and not seen.is_loading and self._has_probed()
        return is_usable and not (is_paired or has_lost_data)

    async def wait_for_target(self) -> None:
        """Wait briefly for a failover, so that queued requests survive it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SILENCE_S):
                while not self._serving():
                    await self._probed.wait()

    def _serving(self) -> str:
        """Return the server that can pass a barrier, or "". This needs no lock node."""
        roles = self._known() or StoreRoles()
        ranks = {
            name: (seen.is_alone, self.probes[name].streak > 0, name == roles.primary)
            for name, seen in self._seen().items()
            if self.may_serve(name, seen)
        }
        return max((name for name in ranks if any(ranks[name])), key=ranks.__getitem__, default="")

    def _on_probe(self) -> None:
        serving, roles, now = self._serving(), self._known(), time.monotonic()
        if serving and serving != self.target:
            self.target = serving
            self._on_moved()
        is_healthy = roles is not None and roles.standby and roles.primary == serving
        if now - self._refreshed_at >= (REFRESH_S if is_healthy else INTERVAL_S):
            self._refreshed_at = now
            self._record.refresh()
        self._probed.set()
        self._probed.clear()

    # --- decisions ------------------------------------------------------------------------------

    def _known(self) -> StoreRoles | None:
        known = self._record.known
        return known and self._with_own_name(known)

    def _with_own_name(self, roles: StoreRoles) -> StoreRoles:
        if roles.primary in self.probes:
            return roles
        for name, seen in self._seen().items():
            if seen.run_id == roles.primary_run_id:
                self._aliases[roles.primary] = name
        return replace(roles, primary=self._aliases.get(roles.primary, roles.primary))

    def _has_probed(self) -> bool:
        return all(probe.seen or probe.problem for probe in self.probes.values())

    def _seen(self) -> dict[str, Observation]:
        return {name: probe.seen for name, probe in self.probes.items() if probe.seen}

    def _due(self, roles: StoreRoles, seen: Mapping[str, Observation]) -> Step | None:
        primary = self.probes.get(roles.primary)
        is_configured = not any(one.missing_settings for one in seen.values())
        link: Link = primary.link if primary and is_configured else "failing"
        return decide(roles, self._views(roles, seen), link)

    def _views(self, roles: StoreRoles, seen: Mapping[str, Observation]) -> Views:
        primary = seen.get(roles.primary)
        return {
            name: View(
                one.run_id,
                one.keys > 0,
                one.is_primary,
                one.is_alone,
                "" if primary and self._is_misdirected(name, one, primary) else one.follows,
                one.is_linked and one.is_aof_complete,
                one.was_attached,
                one.copy,
            )
            for name, one in seen.items()
            if not (one.is_loading or one.missing_settings)
        }

    def _is_misdirected(self, name: str, seen: Observation, primary: Observation) -> bool:
        """Return True if the server must be attached again, with TLS or at another address."""
        is_down = time.monotonic() - self.probes[name].receiving_at > REDIRECT_AFTER_S
        lacks_tls = self._tls and not seen.replicates_with_tls
        return lacks_tls or (is_down and seen.source != primary.address)

    def _is_briefly_cut_off(self, roles: StoreRoles) -> bool:
        """Return True if this node has just lost a primary that still gets others' barriers."""
        primary, now = self.probes.get(roles.primary), time.monotonic()
        if primary is None or primary.seen or now - primary.seen_at > PARTITION_GRACE_S:
            return False
        return any(
            probe.seen and probe.seen.is_linked and now - probe.heard_at < 3 * INTERVAL_S
            for probe in self.probes.values()
        )

    def _awaits_standby(self, roles: StoreRoles) -> bool:
        """Return True if the primary has restarted, and its standby may be about to follow."""
        seen, now = self._seen(), time.monotonic()
        primary = seen.pop(roles.primary, None)
        if not roles.standby or primary is None or primary.has_role or primary.is_loading:
            self._resume_at = None
            return False
        self._resume_at = self._resume_at or now + STANDBY_GRACE_S
        return any(other.is_loading for other in seen.values()) if seen else now < self._resume_at

    # --- steps ----------------------------------------------------------------------------------

    @supervised
    async def _run(self) -> None:
        previous, backoff_s = None, INTERVAL_S
        while True:
            await self._probed.wait()
            roles = self._known()
            if roles is None or not self._has_probed():
                continue
            if roles != previous:
                previous = roles
                await asyncio.sleep(STEP_GRACE_S)
                continue
            views = self._views(roles, self._seen())
            if len(views) == 2 and roles.primary in views and views[roles.primary].is_alone:
                self._diverged = unmatched_server(roles.primary, views)
            elif roles.standby:
                self._diverged = ""
            must_wait = self._awaits_standby(roles) or self._is_briefly_cut_off(roles)
            try:
                if self._due(roles, self._seen()) and not must_wait:
                    await self._step(roles)
                elif roles != self._record.known and not self._has_renamed:
                    # Only once, because nodes disagree on the name during a rolling restart.
                    self._has_renamed = await self._record.swap(replace(roles, term=roles.term + 1))
            except (*FAILURES, DssError) as error:
                reason = str(error) or TIMED_OUT
                if reason != self._step_error:
                    log.warning("cannot change the roles of the Redis pair: %s", reason)
                self._step_error = reason
                await asyncio.sleep(backoff_s)
                if not isinstance(error, DssError):  # An election must not prolong a failover.
                    backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)
            else:
                self._step_error, backoff_s = "", INTERVAL_S

    async def _step(self, roles: StoreRoles) -> None:
        async with self._fenced(roles) as servers:
            if step := self._due(roles, {name: one.seen for name, one in servers.items()}):
                before = servers[step.primary].seen
                is_wiped = not (before.keys or before.has_role)
                is_done = await self._execute(roles, step, servers)
                if is_done and is_wiped and roles.term >= FIRST_ADMISSION_TERM:
                    self._on_loss()

    @asynccontextmanager
    async def _fenced(self, roles: StoreRoles) -> AsyncIterator[dict[str, Fenced]]:
        async with self._mutex, AsyncExitStack() as stack:
            servers = {}
            for name in sorted(self._seen(), key=lambda name: name != roles.primary):
                pipeline = await self.probes[name].connect(SILENCE_S)
                stack.push_async_callback(pipeline.close, "the step has ended", nowait=True)
                await self.probes[name].check_mark(pipeline)
                servers[name] = await actions.fence(pipeline, roles.term, self._history)
            yield servers

    async def _execute(
        self, roles: StoreRoles, step: Step, servers: dict[str, Fenced], *, force: bool = False
    ) -> bool:
        """Execute `step`. Return False if another keeper has changed the record since `roles`."""
        primary, author = servers[step.primary], secrets.token_hex(8)
        views = self._views(roles, {name: one.seen for name, one in servers.items()})
        superseded = superseded_by(roles, views, step.primary, force=force)
        roles = StoreRoles(roles.term + 1, step.primary, "", author, primary.seen.run_id)
        if not await self._record.swap(roles):
            return False
        others = [one for one in servers.values() if one is not primary]
        if step.action == "run_alone":
            begin = self._history.begin(primary.seen.run_id, superseded)
            is_needed = superseded or not primary.seen.is_primary
            await actions.run_alone(primary, *([begin] if is_needed else []))
            for other in others:
                with suppress(*FAILURES):
                    await actions.mark_admitted(other, False)
        elif step.action == "attach":
            await actions.attach(primary, others[0], tls=self._tls)
        else:
            await actions.require_standby(primary)
            await actions.mark_admitted(others[0], True)
            admitted = replace(roles, term=roles.term + 1, standby=others[0].seen.run_id)
            if not await self._record.swap(admitted):
                return False
        log.info("Redis pair: %s", _DONE[step.action] % step.primary)
        return True

    async def promote(self, name: str, *, force: bool) -> None:
        if name not in self.probes:
            raise Invalid(f"server: expected {' or '.join(self.probes)}", field="server")
        try:
            async with asyncio.timeout(PROMOTION_TIMEOUT_S):
                while not await self._try_promotion(name, force=force):  # noqa: ASYNC110
                    await asyncio.sleep(STEP_GRACE_S)
        except FAILURES as error:
            reason = str(error) or TIMED_OUT
            raise Unavailable(f"cannot promote {name}: {reason}. Check the roles") from error

    async def _try_promotion(self, name: str, *, force: bool) -> bool:
        """Return True if `name` is the primary. Otherwise make one attempt to promote it."""
        roles = self._with_own_name(await self._record.read())
        async with self._fenced(roles) as servers:
            if name not in servers:
                raise Unavailable(f"cannot promote {name}: {self.probes[name].problem}")
            seen = servers[name].seen
            views = self._views(roles, {key: one.seen for key, one in servers.items()})
            step = Step("run_alone", name)
            if roles.primary == name and seen.is_primary:
                if force and name in views and unmatched_server(name, views):
                    if await self._execute(roles, step, servers, force=True):
                        self._on_loss()
                    return False
                return self._serving() == name
            if seen.is_loading:
                raise Unavailable(f"{name} is loading its data. Retry when it has finished")
            if seen.missing_settings:
                refusal = f"{name} must first be restarted with {seen.missing_settings}"
            elif any(one.seen.is_alone and not one.seen.is_primary for one in servers.values()):
                refusal = "the other server accepts writes. Restart it with the pair's settings"
            else:
                refusal = promotion_refusal(roles, views, name, force=force)
            if name == self._diverged and not refusal:
                refusal = _RESTART_FIRST.format(name)
            if refusal:
                raise Conflict("unsafe_promotion", refusal)
            is_forced = bool(promotion_refusal(roles, views, name, force=False))
            is_done = await self._execute(roles, step, servers, force=is_forced)
            if is_done and is_forced and roles.primary:
                self._on_loss()
        return False

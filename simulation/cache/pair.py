"""An exhaustive model of the Redis pair, which takes its decisions from the production code.

Two keepers and one client's write interleave in every order, from the pair's first start. Servers
restart with or without their disks. A keeper may see any subset of the servers, misjudge their
link, take a request for a switchover, and stall or crash between any two actions.

To keep the number of states finite, a term is only current or outdated, and the `run_id` of a
running server is its name. A restart replaces that name with its upper-case form wherever it
is remembered.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, get_args

from msgspec.structs import replace

from dss.server.backing_store.redis.pair.decide import Link, Step, View, decide, promotion_refusal
from dss.server.core.metadata.commands import StoreRoles

BUGS: Final = (
    "no_barrier",
    "no_fencing",
    "run_id_survives_restart",
    "empty_server_looks_full",
    "clients_survive_attach",
    "no_admission_barrier",
    "primary_observed_last",
)
_ON_OTHER: Final = ("depose", "disconnect", "follow")
"""The actions that a keeper executes on the server that is not to be the primary."""
NAMES: Final = ("a", "b")
EMPTY, OLD, WRITTEN = range(3)


class Server(NamedTuple):
    data: int
    is_primary: bool = False
    is_alone: bool = False
    follows: bool = False


class Keeper(NamedTuple):
    action: str = ""
    """The next action after a swap, or "" while the keeper observes."""
    primary: int = 0
    connected: tuple[bool, bool] = (False, False)
    views: tuple[View | None, View | None] = (None, None)
    standby: str = ""
    """The `run_id` to record, or "" once another keeper's swap has outdated the term."""
    source: str = ""
    """The `run_id` of the primary on which the keeper has created a replication user."""


class State(NamedTuple):
    roles: StoreRoles
    servers: tuple[Server, Server]
    keepers: tuple[Keeper, Keeper] = (Keeper(), Keeper())
    write: str = "unsent"
    """Either "unsent", the server that has executed it, "acknowledged" or "abandoned"."""


def _put[T](pair: tuple[T, T], index: int, value: T) -> tuple[T, T]:
    return (pair[0], value) if index else (value, pair[1])


def _with_server(state: State, index: int, **changes: Any) -> State:
    server = state.servers[index]._replace(**changes)
    return state._replace(servers=_put(state.servers, index, server))


def _disconnect(keeper: Keeper, index: int) -> Keeper:
    return keeper._replace(connected=_put(keeper.connected, index, False))


def _is_confirmed(state: State, index: int) -> bool:
    server, other = state.servers[index], state.servers[1 - index]
    return server.is_primary and other.follows and other.data == server.data


class Model:
    """Explores the states of the pair. `bug` removes one safeguard, to test the model itself."""

    def __init__(self, bug: str = "") -> None:
        self._bug = bug

    def check(self) -> int:
        """Return the number of states, or raise AssertionError with a state that is wrong."""
        start = State(StoreRoles(), (Server(OLD), Server(EMPTY)))
        seen, pending = {start}, deque([start])
        while pending:
            state = pending.popleft()
            copies = [server.data == WRITTEN for server in state.servers]
            if state.write == "acknowledged":
                for index in (0, 1):
                    assert copies[index] or not self._passes(state, index), f"lost write: {state}"
            if state.keepers == start.keepers and not self._bug:
                self._check_progress(state)
            for found in (*self._events(state), *self._keeper(state, 0), *self._keeper(state, 1)):
                if found not in seen and found._replace(keepers=found.keepers[::-1]) not in seen:
                    seen.add(found)
                    pending.append(found)
        return len(seen)

    def _check_progress(self, state: State) -> None:
        """Check that the pair heals, unless the only complete server has lost its disk."""
        first = state
        for _ in range(4):
            for index in (0, 1):
                state = self._replicate(state, index)
            views = {NAMES[index]: self._view(state, index) for index in (0, 1)}
            step = decide(state.roles, views, "steady")
            if step is None:
                primary = views[state.roles.primary]
                is_healed = primary.is_primary and state.roles.standby in NAMES
                is_lost = not (
                    primary.is_primary or primary.has_data or first.roles.standby in NAMES
                )
                assert is_healed or is_lost, f"no progress: {first}"
                return
            state = self._begin(state, 0, Keeper(connected=(True, True)), step, views)
            while state.keepers[0].action:
                state = self._act(state, 0)
        raise AssertionError(f"endless role changes: {first}")

    def _passes(self, state: State, index: int) -> bool:
        server = state.servers[index]
        is_exempt = server.is_alone or (server.is_primary and self._bug == "no_barrier")
        return is_exempt or _is_confirmed(state, index)

    def _view(self, state: State, index: int) -> View:
        server = state.servers[index]
        has_data = server.data != EMPTY or self._bug == "empty_server_looks_full"
        follows = NAMES[1 - index] if server.follows else ""
        if not state.roles.primary:
            has_data = server.data != EMPTY
        return View(NAMES[index], has_data, server.is_primary, server.is_alone, follows, True)

    def _replicate(self, state: State, index: int) -> State:
        if not state.servers[index].follows:
            return state
        return _with_server(state, index, data=state.servers[1 - index].data)

    def _events(self, state: State) -> Iterator[State]:
        for index, server in enumerate(state.servers):
            if server.is_primary and state.write == "unsent":
                yield _with_server(state, index, data=WRITTEN)._replace(write=NAMES[index])
            if state.write == NAMES[index] and self._passes(state, index):
                yield state._replace(write="acknowledged")
            yield self._replicate(state, index)
            yield self._restart(state, index, server.data)
            # Losing the disk of the only copy loses the write. Any pair must accept that.
            other = state.servers[1 - index]
            if state.write != "acknowledged" or other.data == WRITTEN or server.data != WRITTEN:
                yield self._restart(state, index, EMPTY)
            else:
                assert state.roles.standby != NAMES[1 - index], f"incomplete standby: {state}"
                yield self._restart(state, index, EMPTY)._replace(write="abandoned")

    def _restart(self, state: State, index: int, data: int) -> State:
        def aged(run_id: str) -> str:
            is_gone = run_id == NAMES[index] and self._bug != "run_id_survives_restart"
            return run_id.upper() if is_gone else run_id

        def after(keeper: Keeper) -> Keeper:
            one, two = (
                view and replace(view, run_id=aged(view.run_id), follows=aged(view.follows))
                for view in keeper.views
            )
            return _disconnect(keeper, index)._replace(
                views=(one, two), standby=aged(keeper.standby), source=aged(keeper.source)
            )

        state = _with_server(state, 1 - index, follows=False)  # Its replication user is gone.
        return State(
            replace(state.roles, standby=aged(state.roles.standby)),
            _put(state.servers, index, Server(data)),
            (after(state.keepers[0]), after(state.keepers[1])),
            "abandoned" if state.write == NAMES[index] else state.write,
        )

    def _keeper(self, state: State, number: int) -> Iterator[State]:
        keeper, rival = state.keepers[number], state.keepers[1 - number]
        yield state._replace(keepers=_put(state.keepers, number, Keeper()))
        if keeper.action:
            yield self._act(state, number)
            return
        if any(rival.views):
            return  # Of two keepers that observe in one term, only the winner of the swap acts.
        for index in (0, 1):
            is_late = NAMES[index] == state.roles.primary and any(keeper.views)
            if keeper.views[index] is None and (
                not is_late or self._bug == "primary_observed_last"
            ):
                observed = keeper._replace(
                    connected=_put(keeper.connected, index, True),
                    views=_put(keeper.views, index, self._view(state, index)),
                )
                fenced = rival if self._bug == "no_fencing" else _disconnect(rival, index)
                yield state._replace(keepers=(observed, fenced))
        views = {name: view for name, view in zip(NAMES, keeper.views, strict=True) if view}
        steps = [decide(state.roles, views, link) for link in get_args(Link)]
        for name in views:
            if not promotion_refusal(state.roles, views, name, force=False):
                steps.append(Step("run_alone", name))
        for step in filter(None, dict.fromkeys(steps)):
            yield self._begin(state, number, keeper, step, views)

    def _begin(
        self, state: State, number: int, keeper: Keeper, step: Step, views: dict[str, View]
    ) -> State:
        primary = NAMES.index(step.primary)
        standby = views[NAMES[1 - primary]].run_id if step.action == "admit" else ""
        acting = Keeper(step.action, primary, keeper.connected, standby=standby)
        return self._swap(state, number, acting, StoreRoles(1, step.primary))

    def _swap(self, state: State, number: int, keeper: Keeper, roles: StoreRoles) -> State:
        rival = state.keepers[1 - number]
        rival = rival._replace(standby="") if rival.action else Keeper()
        return state._replace(roles=roles, keepers=_put((rival, rival), number, keeper))

    def _act(self, state: State, number: int) -> State:
        keeper = state.keepers[number]
        action, primary, following = keeper.action, keeper.primary, ""
        if action == "record":
            if keeper.standby:
                roles = StoreRoles(1, NAMES[primary], keeper.standby)
                return self._swap(state, number, Keeper(), roles)
        elif not keeper.connected[1 - primary if action in _ON_OTHER else primary]:
            pass
        elif action == "run_alone":
            state, following = _with_server(state, primary, follows=False), "mark"
        elif action == "mark":
            state, following = _with_server(state, primary, is_primary=True), "open"
        elif action == "open":
            state = _with_server(state, primary, is_alone=True)
        elif action == "attach":
            keeper, following = keeper._replace(source=NAMES[primary]), "depose"
        elif action == "depose":
            state = _with_server(state, 1 - primary, is_primary=False, is_alone=False)
            following = "disconnect"
        elif action == "disconnect":
            if state.write == NAMES[1 - primary] and self._bug != "clients_survive_attach":
                state = state._replace(write="abandoned")
            following = "follow"
        elif action == "follow":
            state = _with_server(state, 1 - primary, follows=keeper.source in NAMES)
        elif action == "admit":
            state, following = _with_server(state, primary, is_alone=False), "barrier"
        elif _is_confirmed(state, primary) or self._bug == "no_admission_barrier":
            following = "record"
        keeper = keeper._replace(action=following) if following else Keeper()
        return state._replace(keepers=_put(state.keepers, number, keeper))

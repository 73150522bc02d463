"""The scenarios in which a simulated client uses locks. Each is a generator run by client.py.

Every scenario ends with all of its locks released. If a client cannot be sure that they were
released, it stops using its session.
"""

from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Cancel,
    Confirm,
    Downgrade,
    Mode,
    Release,
    Upgrade,
    VerifyToken,
)
from simulation.locks.calls import NO_RESPONSE, Call, ClientSession, Response, Task
from simulation.locks.model import Hold

if TYPE_CHECKING:
    from simulation.locks.client import LockClient
    from simulation.locks.load import Belief

ATTEMPTS_MAX: Final = 8
LIMIT: Final = 3
"""The permit limit of every semaphore in the simulation."""
USES: Final = ("semaphore", "upgrade", "many", "nested", "cancel", "confirm", "priority", "break")
"""The optional lock features that a run may enable. Plain acquires are always enabled."""

Exchange = Generator[float | Call, Response, Response]


def run_scenario(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Run one of the lock scenarios that are enabled for this simulation run, at random.

    `owner` names the lock holder within the session, such as a thread. If it is empty, the scenario
    is always a plain acquire and release.
    """
    plan, rng = client.load.sim.plan, client.rng
    kinds = [kind for kind in plan.lock_uses if kind in _OPTIONAL_SCENARIOS]
    if owner and kinds and rng.random() < 0.6:
        yield from _OPTIONAL_SCENARIOS[rng.choice(kinds)](client, session, owner)
    else:
        yield from _plain(client, session, owner)


# --- requests -----------------------------------------------------------------------------


def _call(client: LockClient, session: ClientSession, command: Any, *, once: bool) -> Call:
    """Wrap `command` in a request with a timeout.

    With `once`, add a sequence number or an idempotency key, so that a retry is not executed twice.
    """
    key = ""
    if once and session.sequenced:
        # Sometimes withhold the ack, so that stored results accumulate.
        ack = session.ack if client.rng.random() < 0.5 else 0
        command = msgspec.structs.replace(command, seq=session.next_seq(), ack=ack)
    elif once:
        key = f"k{client.load.next_number()}"
    timeout_ms = getattr(command, "wait_ms", 0) + client.rng.choice([300.0, 1_000.0])
    return Call(command, timeout_ms, key=key)


def _send_once(client: LockClient, session: ClientSession, command: Any) -> Exchange:
    """Send a command with an idempotency key or sequence number, and retry until it has a result.

    Return status 504 (unknown outcome) if the session closes first. If the attempts run out, stop
    using the session and also return 504.
    """
    call = _call(client, session, command, once=True)
    response: Response = NO_RESPONSE
    for _ in range(ATTEMPTS_MAX):
        response = yield from client.request(call)
        if session.closed:
            return NO_RESPONSE
        status, body = response
        if status not in (429, 503, 504) and body.get("code") != "superseded":
            _on_response(client, session, call, response)
            if client.rng.random() < 0.05:
                yield from client.request(call)  # a delayed duplicate
            return response
    client.load.abandon_session(session)
    return NO_RESPONSE


def _on_response(
    client: LockClient, session: ClientSession, call: Call, response: Response
) -> None:
    seq = getattr(call.command, "seq", 0)
    if seq:
        session.mark_completed(seq)
    if response[0] == 409 and response[1]["code"] == "session_expired":
        client.load.abandon_session(session)


def _believe(client: LockClient, session: ClientSession, request: Acquire, token: int) -> Belief:
    hold = Hold(token, request.mode, request.permits, request.limit)
    client.load.world_trace(client.name, request.name, token)
    holder = (request.session, request.owner or request.session)
    return client.load.add_belief(session, holder, request.name, hold)


def _release(client: LockClient, session: ClientSession, held: Belief) -> Task:
    """Release a held lock exactly once, unless the session is already closed."""
    if session.closed:
        return
    client.load.drop_belief(held)
    command = Release(session.id, held.name, held.hold.token, held.holder[1])
    yield from _send_once(client, session, command)


def _hold_for_a_while(client: LockClient, session: ClientSession) -> Task:
    if client.rng.random() < 0.1:
        yield client.rng.uniform(0.0, 3.0) * session.ttl_ms
    else:
        yield client.rng.expovariate(1.0) * client.load.sim.plan.think_ms


def _acquire(client: LockClient, session: ClientSession, owner: str, name: str = "") -> Acquire:
    plan, rng = client.load.sim.plan, client.rng
    modes: list[Mode] = ["exclusive", "exclusive", "shared"]
    if "semaphore" in plan.lock_uses:
        modes += ["semaphore", "semaphore"]
    mode = rng.choice(modes)
    return Acquire(
        session.id,
        name or client.load.random_lock_name(rng),
        mode,
        rng.choice([0, 50, 500, 3_000]),
        owner,
        permits=rng.choice([1, 1, 2]) if mode == "semaphore" else 1,
        limit=LIMIT if mode == "semaphore" else 0,
        priority=rng.choice([0, 0, 1, 9]) if "priority" in plan.lock_uses else 0,
    )


# --- plain --------------------------------------------------------------------------------


def _plain(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Acquire a lock, sometimes re-entrantly, and release it. A retry may be executed twice."""
    call = _call(client, session, _acquire(client, session, owner), once=False)
    retries, (status, body) = yield from _send_with_retries(client, session, call)
    if status != 200 or session.closed:
        return
    token = body["token"]
    held = _believe(client, session, call.command, token)
    yield from _hold_for_a_while(client, session)
    roll = client.rng.random()
    if roll < 0.1 and not session.closed:
        retries += 1
        reacquired = yield call  # re-entrant: the same token, and one more release
        if reacquired[0] == 200 and not owner and reacquired[1]["token"] != token:
            # Without an owner, the acquire has got a hold of its own.
            yield from _release_all(
                client, session, call.command, reacquired[1]["token"], certain=False
            )
        elif reacquired[0] == 200:
            same = reacquired[1]["token"] == token
            assert same or not client.load.believes(held), "another token for the same holder"
            token = reacquired[1]["token"]
    elif roll < 0.2:
        yield Call(VerifyToken(held.name, held.hold.token), timeout_ms=5_000.0)
    if not session.closed:
        client.load.drop_belief(held)
        yield from _release_all(client, session, call.command, token, certain=not retries)


def _send_with_retries(
    client: LockClient, session: ClientSession, call: Call
) -> Generator[float | Call, Response, tuple[int, Response]]:
    """Send an acquire request, and retry while its outcome is unknown.

    A retry keeps the earlier attempt's position in the wait queue. If the earlier attempt was
    already granted, the retry acquires the lock a second time, or is refused if it has no owner and
    does not fit. A hold that the client does not know of lasts until its session ends.

    Returns:
        The number of retries, and the last response.
    """
    response: Response = NO_RESPONSE
    for retries in range(ATTEMPTS_MAX):
        response = yield from client.request(call)
        if response[0] == 409 and response[1]["code"] == "session_expired":
            client.load.abandon_session(session)
        if response[0] != 504 or session.closed:
            return retries, response
    client.load.abandon_session(session)
    return ATTEMPTS_MAX, response


def _release_all(
    client: LockClient, session: ClientSession, acquired: Acquire, token: int, *, certain: bool
) -> Task:
    """Release a re-entrant lock completely.

    If `certain` is True, one successful release is enough. Otherwise, retries may have acquired the
    lock several times, so keep releasing until the server reports that it is not held.
    """
    command = Release(session.id, acquired.name, token, acquired.owner)
    for _ in range(2 * ATTEMPTS_MAX):
        status, body = yield from client.request(Call(command))
        if status == 200 and certain:
            return
        if status == 409:
            if body["code"] == "session_expired":
                client.load.abandon_session(session)
            return
    client.load.abandon_session(session)


# --- optional scenarios -------------------------------------------------------------------


def _semaphore(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Acquire some permits of a semaphore, hold them, and release them."""
    name = client.load.random_lock_name(client.rng)
    permits = client.rng.choice([1, 1, 2, LIMIT])
    wait_ms = client.rng.choice([0, 500, 3_000])
    request = Acquire(session.id, name, "semaphore", wait_ms, owner, permits=permits, limit=LIMIT)
    status, body = yield from _send_once(client, session, request)
    if status == 200:
        held = _believe(client, session, request, body["token"])
        yield from _hold_for_a_while(client, session)
        yield from _release(client, session, held)


def _upgrade(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Acquire a lock in shared mode, upgrade it to exclusive, and sometimes downgrade it again.

    If two clients upgrade the same lock concurrently, they deadlock.
    """
    rng = client.rng
    name = client.load.random_lock_name(rng)
    request = Acquire(session.id, name, "shared", rng.choice([0, 500, 3_000]), owner)
    status, body = yield from _send_once(client, session, request)
    if status != 200:
        return
    held = _believe(client, session, request, body["token"])
    yield from _hold_for_a_while(client, session)
    if not session.closed:
        up = Upgrade(session.id, name, held.hold.token, rng.choice([0, 500, 3_000]), owner)
        client.load.drop_belief(held)  # the token changes at a time unknown to the client
        status, body = yield from _send_once(client, session, up)
        if status == 409 and body["code"] == "not_holder":
            return  # an administrator broke the lock
        token = body["token"] if status == 200 else held.hold.token
        mode = "exclusive" if status == 200 else "shared"
        if not session.closed:
            held = client.load.add_belief(session, held.holder, name, Hold(token, mode))
            yield from _hold_for_a_while(client, session)
        if not session.closed and rng.random() < 0.4:
            client.load.drop_belief(held)
            held = client.load.add_belief(session, held.holder, name, Hold(token, "shared"))
            yield from _send_once(client, session, Downgrade(session.id, name, token, owner))
            yield from _hold_for_a_while(client, session)
    yield from _release(client, session, held)


def _many(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Acquire several locks atomically, hold them, and release them one by one."""
    rng = client.rng
    names = [f"lock-{number}" for number in range(client.load.sim.plan.lock_names)]
    some = rng.sample(names, rng.randint(1, min(3, len(names))))
    priority = rng.choice([0, 0, 1, 9]) if "priority" in client.load.sim.plan.lock_uses else 0
    command = AcquireMany(session.id, some, rng.choice([0, 500, 3_000]), owner, priority)
    status, body = yield from _send_once(client, session, command)
    if status != 200:
        return
    held = []
    for each in body["locks"]:
        request = Acquire(session.id, each["name"], owner=owner)
        held.append(_believe(client, session, request, each["token"]))
    yield from _hold_for_a_while(client, session)
    for hold in held:
        yield from _release(client, session, hold)


def _nested(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Acquire two locks in random order, which can deadlock with other clients.

    If the second acquire fails with `deadlock`, retry it, sometimes after releasing the first lock.
    """
    rng = client.rng
    names = [f"lock-{number}" for number in range(client.load.sim.plan.lock_names)]
    held: list[Belief] = []
    for name in rng.sample(names, min(2, len(names))):
        request = _acquire(client, session, owner, name)
        request = msgspec.structs.replace(request, wait_ms=rng.choice([500, 3_000]))
        for _ in range(2):
            status, body = yield from _send_once(client, session, request)
            if status == 200:
                held.append(_believe(client, session, request, body["token"]))
                yield from _hold_for_a_while(client, session)
            elif status == 409 and body["code"] == "deadlock" and held:
                if rng.random() < 0.5:
                    yield from _release(client, session, held.pop())
                continue
            break
        if session.closed:
            return
    for hold in reversed(held):
        yield from _release(client, session, hold)


def _cancel(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Start a blocking acquire and cancel it. If the lock was granted first, release it."""
    rng = client.rng
    request = _acquire(client, session, owner)
    request = msgspec.structs.replace(request, wait_ms=3_000)
    done: list[Response] = []

    def acquire() -> Task:
        response = yield from _send_once(client, session, request)
        done.append(response)

    client.spawn(acquire())
    yield rng.uniform(0.0, 1_000.0)
    while not done and not session.closed:
        yield from client.request(Call(Cancel(session.id, request.name, owner)))
        yield rng.uniform(10.0, 500.0)
    if done and done[0][0] == 200:
        held = _believe(client, session, request, done[0][1]["token"])
        yield from _release(client, session, held)


def _confirm(client: LockClient, session: ClientSession, owner: str) -> Task:
    """Acquire a lock that is revoked unless the client confirms the grant within `confirm_ms`.

    Sometimes the client confirms too late.
    """
    rng = client.rng
    confirm_ms = rng.choice([50, 300, 1_000])
    request = msgspec.structs.replace(_acquire(client, session, owner), confirm_ms=confirm_ms)
    status, body = yield from _send_once(client, session, request)
    if status != 200:
        return
    if rng.random() < 0.3:
        yield rng.uniform(0.0, 3.0) * confirm_ms
    command = Confirm(session.id, request.name, body["token"], owner)
    token = body["token"]
    status, _ = yield from client.request(Call(command))
    if status != 200 and not session.closed:
        yield from _send_once(client, session, Release(session.id, request.name, token, owner))
    if status != 200 or session.closed:
        return
    held = _believe(client, session, request, body["token"])
    yield from _hold_for_a_while(client, session)
    yield from _release(client, session, held)


_OPTIONAL_SCENARIOS: Final = {
    "semaphore": _semaphore,
    "upgrade": _upgrade,
    "many": _many,
    "nested": _nested,
    "cancel": _cancel,
    "confirm": _confirm,
}

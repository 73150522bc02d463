"""The role changes of a Redis pair, and their timing, on in-memory servers."""

import time
from asyncio import sleep
from itertools import pairwise
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from pair_model import HISTORY, Server, model_pair
from redis.exceptions import RedisError

from dss.base.errors import Conflict, Invalid, Unavailable
from dss.server.backing_store.redis.pair import actions
from dss.server.backing_store.redis.pair.probe import INTERVAL_S, MIN_REPLICAS, STREAK, Observation
from dss.server.core.metadata.commands import StoreRoles
from helpers.instant_timers import instant


@pytest.mark.parametrize("tls", [False, True])
@instant
async def test_new_pair__forms_in_four_terms_and_stops_cleanly(tls):
    async with model_pair(tls=tls) as pair:
        a, b = pair.a, pair.b
        assert (pair.record.known.term, pair.keeper.status().state) == (4, "replicated")
        assert (pair.keeper.target, pair.moved.call_count, pair.lost.call_count) == ("a", 1, 0)
        assert a.settings[MIN_REPLICAS] == b.settings[MIN_REPLICAS] == "1"
        assert a.settings["repl-diskless-sync-delay"] == a.settings["shutdown-timeout"] == "0"
        assert a.users["default"] == ["-sync", "-psync"], "only the standby may replicate"
        assert b.settings.get("tls-replication") == ("yes" if tls else None)
        assert [each[-1] for each in b.commands if "replica-priority" in each] == [0, 0, 1]
        assert len(a.clients) == len(b.clients) == 1, "only the probes stay connected"
    assert (a.clients, b.clients, a.close.call_count) == (set(), set(), 1)


@instant
async def test_fence__disconnects_only_the_keepers_of_earlier_terms():
    server = Server("a")
    connections = [await server.connect() for _ in range(4)]
    for connection, term in zip(connections, (3, 1, 2, 2), strict=True):
        await actions.fence(connection, term, HISTORY)
    assert [each in server.clients for each in connections] == [True, False, True, True]


@instant
async def test_attach__turns_tls_off_and_admission_needs_a_confirmation():
    a, b = Server("a"), Server("b")
    a.refused, b.settings["tls-replication"] = {"shutdown-timeout"}, "yes"
    primary, other = [await actions.fence(await each.connect(), 1, HISTORY) for each in (a, b)]
    await actions.attach(primary, other, tls=False)
    assert b.settings["tls-replication"] == "no"
    with pytest.raises(RedisError, match="does not confirm"):
        await actions.require_standby(primary)


@instant
async def test_primary_dies__requests_wait_for_the_standby_and_no_loss_is_reported():
    async with model_pair() as pair:
        pair.a.kill()
        await sleep(0.3)
        await pair.keeper.wait_for_target()
        assert (pair.roles, pair.keeper.target) == (("b", False), "b")
        assert (pair.b.settings[MIN_REPLICAS], pair.lost.called) == ("0", False)


@pytest.mark.parametrize(("others_write", "grace_s"), [(True, 3.0), (False, 0.6)])
@instant
async def test_primary_is_cut_off__it_stays_longer_if_it_serves_other_nodes(others_write, grace_s):
    async with model_pair() as pair:
        pair.a.cut_off()
        started_s = time.monotonic()
        while pair.roles == ("a", True):
            pair.a.barriers += others_write
            await sleep(0.1)
        assert time.monotonic() - started_s == pytest.approx(grace_s, abs=0.35)


@instant
async def test_confirmations__a_full_streak_drops_or_admits_the_standby():
    async with model_pair() as pair:
        probe = pair.keeper.probes["a"]
        assert pair.keeper.probes["b"].streak == 0
        for confirms, link in ((False, "failing"), (True, "steady")):
            pair.b.confirms = confirms
            await sleep((STREAK - 1) * INTERVAL_S)
            assert (probe.link, pair.roles) == ("uncertain", ("a", not confirms))
            await sleep(INTERVAL_S)
            assert (probe.link, pair.roles) == (link, ("a", confirms))
            assert pair.b.settings["replica-priority"] == str(int(confirms))


@pytest.mark.parametrize(
    ("server", "field", "value"),
    [
        ("a", "connected_slaves", 2),
        ("b", "aof_enabled", 0),
        ("b", "aof_rewrite_in_progress", 1),
        ("b", "aof_rewrite_scheduled", 1),
        ("b", "aof_last_bgrewrite_status", "err"),
        ("b", "master_link_status", "down"),
        ("b", "loading", 1),
        ("b", "run_id", ""),
    ],
)
@instant
async def test_standby_may_lack_writes__it_is_not_admitted(server, field, value):
    async with model_pair(formed=False) as pair:
        pair.a.keys, pair.record.known = 1, StoreRoles(1, "a")
        getattr(pair, server).info[field] = value
        await sleep(4)
        assert pair.roles == ("a", False)
        assert ("no run_id" in pair.keeper.status().advice) == (field == "run_id")


@instant
async def test_standby_stops_syncing_its_disk__it_is_dropped():
    async with model_pair() as pair:
        pair.b.settings["appendfsync"] = "no"
        await sleep(0.5)
        assert pair.roles == ("a", False)


@pytest.mark.parametrize(
    ("host", "is_syncing", "attachments"), [("new", 0, 2), ("new", 1, 1), ("a", 0, 1)]
)
@instant
async def test_link_is_down__only_an_outdated_address_is_replaced(host, is_syncing, attachments):
    async with model_pair() as pair:
        pair.a.users, pair.a.info = {}, {"replica-announce-ip": host}
        pair.b.info["master_sync_in_progress"] = is_syncing
        for wait_s, expected in ((4.5, 1), (2, attachments)):
            await sleep(wait_s)
            assert sum(each[0] == "REPLICAOF" for each in pair.b.commands) == expected


@pytest.mark.slow
@pytest.mark.smoke
@instant
async def test_synchronization_keeps_failing__the_attempts_back_off_until_one_succeeds():
    async with model_pair() as pair:
        users, pair.a.users, attempts = pair.a.users, {}, []
        for second in range(200):
            if pair.a.accepts_replica:
                attempts.append(second)
                pair.a.info["sync_full"] = len(attempts)
            await sleep(1)
        gaps_s = [later - earlier for earlier, later in pairwise(attempts)]
        assert gaps_s == pytest.approx([1, 2, 4, 8, 16, 32, 60, 60], abs=1)
        assert "b keeps failing to copy" in pair.keeper.status().advice
        pair.a.users = users
        await sleep(3)
        assert (pair.keeper.status().advice, pair.a.accepts_replica) == ("", True)


@instant
async def test_another_node_crashes_during_a_backoff__replication_is_enabled_again():
    async with model_pair() as pair:
        pair.a.users, pair.a.accepts_replica = {}, False
        await sleep(2)
        assert pair.a.accepts_replica


@instant
async def test_connection_closes__the_probe_reconnects_without_reporting_an_outage():
    async with model_pair() as pair:
        probe = pair.keeper.probes["a"]
        pair.a.clients.clear()
        await sleep(INTERVAL_S)
        assert (probe.link, probe.problem, len(pair.a.clients)) == ("steady", "", 1)
        pair.a.cut_off()
        await sleep(2 * INTERVAL_S)
        assert (probe.link, probe.problem, probe.streak) == ("failing", "refused", 0)


@instant
async def test_record__is_read_more_often_while_the_pair_is_degraded():
    async with model_pair() as pair:
        for expected in (range(2, 4), range(8, 17), range(8, 17)):
            pair.record.refresh.reset_mock()
            await sleep(3)
            assert pair.record.refresh.call_count in expected
            (pair.b if pair.b.is_reachable else pair.a).kill()


@instant
async def test_swap_is_lost__no_server_changes_and_no_loss_is_reported():
    async with model_pair(formed=False) as pair:
        pair.record.known, pair.record.accepts = StoreRoles(9, "a"), lambda roles: False
        await sleep(0.39)
        assert not pair.record.swaps_s, "another keeper's step gets time to finish"
        await sleep(1)
        assert pair.record.swaps_s
        assert (pair.a.settings[MIN_REPLICAS], pair.lost.called) == ("1", False)
        assert pair.keeper.status().advice == "a primary is being chosen"


@pytest.mark.parametrize(("term", "keys", "losses"), [(3, 0, 0), (4, 0, 1), (4, 1, 0)])
@instant
async def test_both_servers_restart__only_an_emptied_formed_pair_reports_a_loss(term, keys, losses):
    async with model_pair(formed=False) as pair:
        pair.record.known, pair.a.keys = StoreRoles(term, "a"), keys
        await sleep(4)
        assert (pair.roles, pair.lost.call_count) == (("a", True), losses)


@pytest.mark.parametrize(
    ("error", "delays_s"),
    [(RedisError("down"), [0.2, 0.4, 0.8, 1.6, 2]), (Unavailable("down"), [0.2] * 5)],
)
@instant
async def test_step_fails__it_is_logged_once_and_only_redis_errors_back_off(
    error, delays_s, caplog
):
    async with model_pair(formed=False) as pair:
        pair.record.accepts = Mock(side_effect=error)
        await sleep(7)
        gaps_s = [later - earlier for earlier, later in pairwise(pair.record.swaps_s[:6])]
        assert gaps_s == pytest.approx(delays_s, abs=1.1 * INTERVAL_S)
        assert caplog.text.count("of the Redis pair: down") == 1
        assert "cannot change: down" in pair.keeper.status().advice
        pair.record.accepts = lambda roles: True
        await sleep(2.3)
        assert "cannot change" not in pair.keeper.status().advice


@instant
async def test_record_has_another_name_for_the_primary__the_keeper_renames_it_once():
    async with model_pair() as pair:
        for expected in ("a", "alias"):
            pair.record.known = replace(pair.record.known, primary="alias")
            await sleep(1)
            assert (pair.roles, pair.keeper.status().primary) == ((expected, True), "a")


@instant
async def test_record_is_unknown__the_primary_serves_and_failover_resumes_later():
    async with model_pair() as pair:
        known, pair.record.known = pair.record.known, None
        await sleep(0.5)
        assert pair.keeper.status().state == "replicated"
        pair.a.kill()
        pair.record.known = known
        await sleep(1)
        assert pair.roles == ("b", False)


@pytest.mark.parametrize(
    ("roles", "keys", "info", "target"),
    [
        (None, (0, 0), {}, "a"),
        (StoreRoles(1, "a"), (1, 1), {}, "a"),
        (StoreRoles(1, "a"), (0, 0), {}, ""),
        (StoreRoles(1, "b"), (1, 0), {}, ""),
        (StoreRoles(1, "a", "standby"), (1, 0), {}, ""),
        (None, (0, 1), {}, ""),
        (None, (1, 0), {"loading": 1}, ""),
    ],
)
@instant
async def test_unpaired_first_server__serves_only_if_it_has_every_write(roles, keys, info, target):
    async with model_pair(formed=False) as pair:
        pair.a.settings[MIN_REPLICAS] = pair.b.settings[MIN_REPLICAS] = "0"
        pair.record.known, (pair.a.keys, pair.b.keys), pair.a.info = roles, keys, info
        await sleep(0.1)
        assert pair.keeper.target == target


@instant
async def test_promotion_of_the_standby__observes_the_primary_first_and_loses_nothing():
    async with model_pair() as pair:
        await pair.keeper.promote("b", force=False)
        assert (pair.keeper.target, pair.roles[0], pair.lost.called) == ("b", "b", False)
        pair.a.commands.clear()
        pair.b.refused = {"SETNAME"}
        with pytest.raises(Unavailable, match="cannot promote a: not allowed"):
            await pair.keeper.promote("a", force=False)
        assert pair.a.commands == []


@pytest.mark.parametrize(("primary", "losses"), [("a", 1), ("", 0)])
@instant
async def test_promotion_of_an_incomplete_server__needs_force(primary, losses):
    async with model_pair(formed=False) as pair:
        pair.record.known, pair.a.keys, pair.b.keys = StoreRoles(5, primary), int(not primary), 1
        await sleep(1)
        assert "--force" in pair.keeper.status().advice
        with pytest.raises(Conflict, match="use --force"):
            await pair.keeper.promote("b", force=False)
        await pair.keeper.promote("b", force=True)
        assert (pair.keeper.target, pair.lost.call_count) == ("b", losses)


@pytest.mark.parametrize(
    ("fault", "error", "words"),
    [
        (lambda pair: pair.b.kill(), Unavailable, "cannot promote b: refused"),
        (lambda pair: pair.b.info.update(loading=1), Unavailable, "b is loading"),
        (lambda pair: pair.b.settings.update(appendonly="no"), Conflict, "`appendonly yes`"),
        (lambda pair: pair.a.settings.update({MIN_REPLICAS: "0"}), Conflict, "accepts writes"),
        (lambda pair: pair.b.refused.add("REPLICAOF"), Unavailable, "not allowed"),
        (lambda pair: setattr(pair.record, "accepts", lambda _: False), Unavailable, "timed out"),
    ],
)
@instant
async def test_promotion_is_unsafe_or_fails__force_does_not_help(fault, error, words):
    async with model_pair(formed=False) as pair:
        pair.a.keys = pair.b.keys = 1
        fault(pair)
        await sleep(0.1)
        with pytest.raises(error, match=words):
            await pair.keeper.promote("b", force=True)
        with pytest.raises(Invalid, match="expected a or b"):
            await pair.keeper.promote("c", force=True)


@pytest.mark.parametrize(
    ("role", "user", "expected"),
    [
        ("master", "dss-me", (True, True, "")),
        ("master", "dss-other", (False, True, "")),
        ("master", "me", (False, True, "")),
        ("slave", "dss-me", (False, False, "me")),
        ("slave", "admin", (False, False, "")),
    ],
)
def test_observation__only_a_keepers_mark_gives_a_role(role, user, expected):
    fields = {"run_id": "me", "role": role, "masteruser": user, MIN_REPLICAS: "0"}
    seen = Observation(fields, ("a", 7))
    assert (seen.is_primary, seen.is_alone, seen.follows) == expected
    assert (seen.replicas, seen.source, seen.address) == (0, ("", 0), ("a", 7))

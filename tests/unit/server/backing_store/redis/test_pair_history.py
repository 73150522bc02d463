"""Generated sequences of crashes and wrong disks, against two rules for a Redis pair.

1. Replication never erases the last copy of an acknowledged write, unless an administrator asks.
2. The pair heals by itself after crashes, and by its own advice after mistakes.
"""

import itertools
import random
import re
from asyncio import sleep

import pytest
from pair_model import model_pair

from dss.base.errors import Conflict
from dss.server.backing_store.redis.pair.probe import MIN_REPLICAS
from dss.server.core.metadata.commands import StoreRoles
from helpers.instant_timers import instant

CRASHES = ("crash", "restart", "restart", "power loss", "cut off", "reconnect", "wait")
MISTAKES = ("revert", "revert", "revert", "empty", "swap", "foreign")
EMPTY = (0, (), ())


class Scenario:
    def __init__(self, pair, seed):
        self.pair, self.servers, self.random = pair, (pair.a, pair.b), random.Random(seed)
        self.versions, self.acknowledged, self.disks = itertools.count(2), set(), [pair.a.disk]

    def stored(self):
        return self.acknowledged & {*self.pair.a.writes, *self.pair.b.writes}

    def write(self):
        """Write to each server that takes itself for the primary, even if it cannot confirm."""
        for server in self.servers:
            if server.settings.get("masteruser") == f"dss-{server.run_id}":
                server.writes += (version := next(self.versions),)
                if server.settings[MIN_REPLICAS] == "0":
                    self.acknowledged.add(version)
                elif server.other.is_linked and self.random.random() < 0.7:
                    server.other.disk = server.disk
                    self.acknowledged.add(version)
            self.disks.append(server.disk)

    def inject(self, event):
        server = self.random.choice(self.servers)
        print(event, server.host, self.pair.record.known)
        if event in ("power loss", "swap") or (event in MISTAKES and self.random.random() < 0.7):
            self.random.choice([server.other.kill, server.other.restart])()
        match event:
            case "crash":
                server.kill()
            case "cut off":
                server.cut_off()
            case "reconnect":
                server.is_reachable = True
            case "revert":
                server.disk = self.random.choice(self.disks)
            case "empty":
                server.disk = EMPTY
            case "swap":
                server.disk, server.other.disk = server.other.disk, server.disk
            case "foreign":
                self.acknowledged.add(version := next(self.versions))
                server.disk = 1, (f"elsewhere{version}:",), (version,)
        if event in ("restart", "power loss", *MISTAKES):
            server.restart()

    async def wait(self, duration_s):
        before = self.stored()
        await sleep(duration_s)
        assert self.stored() == before

    async def run(self, events):
        for event in self.random.choices(events, k=6):
            self.write()
            self.write()
            self.inject(event)
            await self.wait(self.random.choice([0.1, 0.7, 3, 7]))
        self.pair.a.is_reachable = self.pair.b.is_reachable = True
        await self.wait(8)


async def check(seed, events):
    print("seed", seed)
    async with model_pair() as pair:
        scenario = Scenario(pair, seed)
        await scenario.run(events)
        if names := re.findall(r"promote (\w) --force", pair.keeper.status().advice):
            assert events != CRASHES
            if len(names) == 1:
                assert scenario.stored() <= set(getattr(pair, names[0]).writes)
            pair.keeper._diverged = ""  # as after the advised restart of the cache node
            await pair.keeper.promote(names[-1], force=True)
            await sleep(5)
        assert (pair.keeper.status().state, pair.a.disk) == ("replicated", pair.b.disk)


@pytest.mark.parametrize("events", [CRASHES, CRASHES + MISTAKES], ids=["crashes", "mistakes"])
@pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, 150), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_generated_sequences__keep_both_rules(seeds, events):
    for seed in seeds:
        instant(check)(seed, events)


@instant
async def test_record_is_reset__the_advice_names_the_newer_server_although_it_has_fewer_keys():
    async with model_pair(formed=False) as pair:
        pair.a.disk, pair.b.disk = (30, (), (5,)), (20, (), (5, 6))
        await sleep(1)
        assert re.findall(r"promote (\w)", pair.keeper.status().advice) == ["b"]


@pytest.mark.parametrize(("is_loading", "target"), [(False, "a"), (True, "")])
@instant
async def test_power_returns__the_primary_waits_for_a_standby_that_is_starting(is_loading, target):
    async with model_pair(formed=False) as pair:
        pair.record.known, pair.a.keys = StoreRoles(4, "a", "stopped"), 1
        pair.b.is_reachable, pair.b.info["loading"] = is_loading, 1
        await sleep(4)
        assert pair.keeper.target == ""
        await sleep(3)
        assert pair.keeper.target == target


@instant
async def test_primary_is_flushed_without_its_standby__the_flush_and_later_writes_count():
    async with model_pair() as pair:
        pair.b.kill()
        await sleep(2)
        older, pair.a.disk = pair.a.disk, (1, (), (7,))
        await sleep(1)
        pair.b.restart()
        await sleep(4)
        assert (pair.roles, pair.b.writes) == (("a", True), (7,))
        pair.a.restart()
        pair.b.restart()
        pair.a.disk = older
        await sleep(4)
        assert (pair.roles, pair.a.writes) == (("b", True), (7,))
        pair.a.restart()
        pair.a.disk = 1, (), (8,)
        await sleep(4)
        assert pair.a.writes == (8,), "the flush does not excuse every later copy without a history"


@instant
async def test_slot_records_can_be_evicted__a_lower_position_is_no_evidence():
    async with model_pair(formed=False) as pair:
        pair.record.known, pair.a.disk, pair.b.disk = (
            StoreRoles(5, "a"),
            (1, (), (5,)),
            (1, (), (9,)),
        )
        pair.a.info = pair.b.info = {"maxmemory_policy": "allkeys-lru"}
        await sleep(4)
        assert pair.roles == ("a", True)


@instant
async def test_standby_restarts_in_the_middle_of_a_switchover__the_pair_heals():
    async with model_pair() as pair:
        pair.record.known = StoreRoles(5, "b", "", "another keeper", pair.b.run_id)
        pair.b.restart()
        await sleep(5)
        assert pair.roles == ("b", True)


@instant
async def test_node_has_used_a_diverged_primary__it_must_restart_before_the_other_is_promoted():
    async with model_pair() as pair:
        pair.b.restart()
        pair.b.disk = 1, (), (7,)
        await sleep(2)
        pair.a.kill()
        await sleep(2)
        assert "restart the cache nodes" in pair.keeper.status().advice
        with pytest.raises(Conflict, match="restart the cache nodes"):
            await pair.keeper.promote("b", force=True)

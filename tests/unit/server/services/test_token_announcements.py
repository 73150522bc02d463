"""A leader announces its groups' tokens, although it reads only the groups that have changed."""

import random
import time
from types import SimpleNamespace

import pytest

from dss.base.ids import FIRST_PARTITION_GROUP, META_GROUP
from dss.server.config.nodes import NodeConfig
from dss.server.services.rollback.check import RollbackCheck
from dss.server.services.rollback.witness import Witness
from dss.server.transport.ports import Peer
from helpers.fakes.transport import FakeTransport
from helpers.in_process.installations import make_installation
from helpers.waiting import run

GROUPS = range(FIRST_PARTITION_GROUP, FIRST_PARTITION_GROUP + 4)


class Groups:
    """The Raft groups of a node. The metadata group has no tokens."""

    def __init__(self):
        self.tokens = dict.fromkeys(GROUPS, 0)
        self.led = {META_GROUP}
        self.applied_groups = set()
        self.read = set()

    def joined_groups(self):
        return [META_GROUP, *GROUPS]

    def is_leader(self, group):
        return group in self.led

    def machine(self, group):
        self.read.add(group)
        return SimpleNamespace(last_token=self.tokens[group])

    def grant(self, group):
        self.tokens[group] += 1
        self.applied_groups |= {group, META_GROUP}

    def change_role(self, group):
        self.led ^= {group}
        self.applied_groups.add(group)  # the new leader's no-op entry


def make_check(folder):
    config = NodeConfig(node_id="lock", role="lock", data_dir=str(folder), raft_peers=())
    transport = FakeTransport(Peer("lock", "disk", "boot", role="lock"), lambda name: None)
    transport.links = dict
    installation = make_installation(config, "disk", transport)
    groups = Groups()
    check = RollbackCheck(groups, Witness(config, installation, transport), installation, ())
    return groups, installation, check


@pytest.mark.parametrize("seed", range(10))
def test_grants_elections_and_new_installations__the_record_has_each_led_token(tmp_path, seed):
    async def scenario():
        rng = random.Random(seed)
        groups, installation, check = make_check(tmp_path)
        for step in range(200):
            rng.choice([groups.grant, groups.change_role])(rng.choice(GROUPS))
            if rng.random() < 0.05:
                installation.adopt(f"{step:016x}")
            if rng.random() < 0.5:
                continue
            before = dict(installation.tokens)
            led = {group: groups.tokens[group] for group in groups.led - {META_GROUP}}
            new = {group: token for group, token in led.items() if token and installation.id}
            assert check.announce() == (before | new != before)
            assert installation.tokens == before | new
        assert installation.id

    run(scenario())


def test_one_group_grants__the_idle_groups_are_not_read(tmp_path):
    async def scenario():
        groups, installation, check = make_check(tmp_path)
        installation.adopt("5f3a9c0e7b21d846")
        for group in GROUPS:
            groups.change_role(group)
        check.announce()
        groups.read.clear()
        groups.grant(GROUPS[0])
        assert check.announce()
        assert groups.read == {GROUPS[0]}

    run(scenario())


def test_token_is_ahead_of_the_clock__it_is_announced_once_the_clock_has_passed_it(
    tmp_path, monkeypatch
):
    async def scenario():
        groups, installation, check = make_check(tmp_path)
        installation.adopt("5f3a9c0e7b21d846")
        groups.change_role(GROUPS[0])
        groups.tokens[GROUPS[0]] = token = time.time_ns() // 1_000 + 10**9
        check.announce()
        assert installation.tokens == {}
        monkeypatch.setattr(time, "time_ns", lambda: 1_000 * token)
        check.announce()
        assert installation.tokens == {GROUPS[0]: token}

    run(scenario())

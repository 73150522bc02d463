"""Tests the simulator: a sample of seeds, determinism, and detection of the planted bugs."""

from __future__ import annotations

import subprocess
import sys

import pytest
from marks import slow_after

from dss.base.levels import FEATURE_LEVEL
from dss.core.queues import commands as c
from dss.core.queues.machine import QueueMachine
from simulation.queueing.model import PartitionModel
from simulation.raftsim import Simulation
from simulation.zoo.search import SECONDS, ZOO, finds, search

RECORDED = {
    "acked_message_frees_its_dedup_id": 10,
    "acknowledge_before_fsync": 21,
    "append_skips_the_term_check": 2,
    "results_lost_in_a_snapshot": 14,
    "member_added_below_the_level": 8,
    "applies_during_snapshot_encoding": 5,
    "batch_acknowledges_its_first": 229,
    "break_does_not_release_the_lock": 5,
    "break_hits_the_next_holder": 8,
    "revocations_lost_in_a_snapshot": 8,
    "failure_cause_lost_in_a_snapshot": 229,
    "confirmation_lost_in_a_snapshot": 5,
    "deadlock_is_not_found": 16,
    "dedup_ids_lost_in_a_snapshot": 229,
    "delivery_token_lost_in_a_snapshot": 229,
    "double_vote": 1,
    "expiry_is_unconditional": 3,
    "extend_by_half": 9,
    "failed_message_expires_without_a_dead_letter": 9,
    "bootstraps_a_group_again": 1,
    "deferred_entries_count_as_acknowledged": 1,
    "grant_after_the_session_ended": 7,
    "keepalive_acknowledged_at_once": 87,
    "key_is_not_looked_up": 3,
    "key_order_lost_in_a_snapshot": 9,
    "expired_message_is_delivered": 229,
    "stale_response_confirms_a_read": 6,
    "lease_by_a_local_clock": 22,
    "leased_message_lost_in_a_snapshot": 229,
    "leaves_before_removal_commits": 1,
    "deletes_replica_while_voting": 1,
    "level_changes_at_a_restart": 2,
    "many_takes_a_part": 7,
    "new_leader_gives_no_grace_period": 3,
    "old_members_count_again": 115,
    "stale_receipt_is_accepted": 9,
    "old_terms_count_as_committed": 25,
    "oldest_is_the_victim": 16,
    "one_release_is_enough": 7,
    "one_attempt_too_few": 229,
    "unstarted_lease_uses_an_attempt": 9,
    "lease_kind_lost_in_a_snapshot": 9,
    "paused_queue_delivers": 36,
    "priority_without_ageing": 60,
    "quorum_raises_the_level": 6,
    "readers_pass_a_waiting_writer": 7,
    "redriven_message_keeps_its_tries": 9,
    "release_counts_as_an_attempt": 229,
    "only_newest_duplicate_gets_the_result": 98,
    "restart_trusts_the_page_cache": 52,
    "retry_unblocks_its_key": 39,
    "semaphore_off_by_one": 4,
    "snapshot_loses_the_last_command": 6,
    "stale_read": 12,
    "token_lost_in_a_snapshot": 5,
    "torn_tail_drops_what_was_durable": 61,
    "tries_lost_in_a_snapshot": 229,
    "unconfirmed_never_passes_on": 7,
    "upgrade_beside_another_reader": 28,
    "upgrade_keeps_its_token": 5,
    "vote_not_persisted": 1,
    "window_drops_a_result": 21,
    "wiped_voter_votes_again": 8,
    "leased_message_is_withdrawn": 40,
    "file_freed_before_snapshot_is_durable": 40,
    "file_is_not_synced": 229,
    "eviction_before_file_is_durable": 9,
    "page_checksum_is_ignored": 9,
    "file_deleted_during_a_read": 33,
    "snapshot_installed_without_payloads": 229,
    "catch_up_deletes_obsolete_files": 39,
    "compaction_drops_a_payload": 229,
    "lost_range_counts_as_empty": 229,
    "files_are_never_verified": 9,
    "dead_letters_lose_their_payloads": 229,
    "file_newer_than_snapshot_is_freed": 229,
    "one_message_keeps_its_whole_file": 229,
    "spilled_message_loses_its_dead_headers": 9,
    "range_ack_skips_the_lease_check": 229,
    "timer_lost_when_rows_move": 9,
    "snapshot_reuses_a_changed_block": 9,
    "simultaneous_timers_exceed_the_limit": 229,
    "sweep_keeps_the_arrival_order": 9,
    "older_receipts_end_at_level_4": 9,
    "secret_is_used_below_level_4": 9,
    "secret_lost_in_a_snapshot": 229,
    "delivery_count_replaces_the_secret": 229,
    "quiet_partition_forgets_time": 9,
    "quiet_lock_group_forgets_time": 3,
    "delay_ignores_downtime": 9,
    "delay_counts_earlier_downtime": 36,
    "failed_wait_gets_no_response": 4,
    "one_lease_too_many": 240,
    "one_lease_too_many_per_key": 240,
    "batch_takes_one_token": 240,
    "key_burst_is_one_too_large": 240,
    "higher_burst_adds_tokens": 374,
    "snapshot_refills_the_bucket": 374,
    "snapshot_refills_key_buckets": 374,
    "failover_refills_the_bucket": 374,
    "backup_refills_the_bucket": 107,
    "every_partition_delivers": 240,
    "busiest_key_goes_first": 240,
    "fairness_ignores_priority": 240,
    "equal_keys_do_not_rotate": 240,
    "rotation_lost_in_a_snapshot": 240,
    "unique_id_kept_during_a_run": 240,
    "unique_id_outlives_its_ttl": 240,
    "unique_ids_lost_in_a_snapshot": 240,
    "full_key_blocks_the_others": 240,
    "limited_receive_stops_early": 240,
    "ack_wakes_nobody": 107,
    "delayed_retry_wakes_nobody": 374,
    "token_wakes_nobody": 240,
    "raised_limit_wakes_nobody": 240,
    "token_timer_is_late": 240,
    "key_token_has_no_timer": 240,
    "token_timer_lost_in_a_snapshot": 9,
    "throttled_queue_polls": 240,
    "throttled_messages_count_as_ready": 240,
}
"""For each planted bug, the seed on which `make zoo` detected it.

A code change can alter what a seed does. The test then searches for another seed, which is slower.
"""


@pytest.mark.parametrize("seed", slow_after(3, range(1001, 1013)))
def test_a_seed__keeps_every_invariant_and_converges(seed: int):
    simulation = Simulation(seed, seconds=SECONDS)
    simulation.run()
    assert simulation.checks > 100
    assert simulation.acknowledged > 0


def test_expired_message_released_and_receive_in_one_entry__its_key_is_unblocked():
    machine, account = QueueMachine(0), PartitionModel()
    machine.set_level(0, 0, 3)
    account.level_raised(0, 0, 3)
    short, long = (c.MessageWithOptions(c.Message(b"1", key="k"), ttl_ms=ms) for ms in (5, None))
    made = c.Configure("q", 1, 1, c.QueueSettings(ordered=True))
    for log_ms, entry in (
        (1, [made, c.SendWithOptions("q", 1, (short, long)), c.Receive("q")]),
        (9, [c.Release("q", ((1, 1),)), c.Receive("q")]),
    ):
        results = machine.apply(1, log_ms, entry)
        account.applied(1, log_ms, [(*step, ()) for step in zip(entry, results, strict=True)])
    assert [one.sequence for one in results[-1][1]] == [2]


def test_the_same_seed_twice__gives_the_same_trace():
    hashes = []
    for seed in (7, 7, 8):
        simulation = Simulation(seed, seconds=SECONDS)
        simulation.run()
        hashes.append(simulation.world.trace_hash)
    assert hashes[0] == hashes[1]
    assert hashes[0] != hashes[2]


@pytest.mark.parametrize("scenario", ["old", "new", "rolling"])
def test_each_upgrade_scenario__ends_at_the_expected_level(scenario: str):
    simulation = Simulation(1013, seconds=SECONDS)
    simulation.upgrades.scenario = scenario
    simulation.run()
    if scenario != "new":  # in "new", replaced nodes may start on the old release
        upgraded = simulation.chaos.counts["upgraded"]
        assert upgraded >= len(simulation.nodes) if scenario == "rolling" else upgraded == 0
    old_level = simulation.upgrades.old_level
    assert old_level < FEATURE_LEVEL
    assert simulation.upgrades.level == (old_level if scenario == "old" else FEATURE_LEVEL)


@pytest.mark.parametrize("bug", slow_after(6, sorted(RECORDED)))
def test_a_planted_bug__is_found(bug: str):
    assert finds(bug, RECORDED[bug]) or search(bug)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted(set(RECORDED.values())))
def test_the_recorded_seeds__are_clean_without_the_bug(seed: int):
    Simulation(seed, seconds=SECONDS).run()


def test_every_planted_bug__has_a_recorded_seed():
    assert set(RECORDED) == set(ZOO)


def test_make_zoo__finds_a_named_bug():
    search_it = [sys.executable, "-m", "simulation.zoo", "double_vote"]
    found = subprocess.run(search_it, capture_output=True, text=True)
    assert found.returncode == 0, found.stderr
    assert "1 passed, 0 failed" in found.stdout


def test_make_zoo__lists_the_bugs_after_an_unknown_name():
    search_it = [sys.executable, "-m", "simulation.zoo", "double_vot"]
    refused = subprocess.run(search_it, capture_output=True, text=True)
    assert refused.returncode == 2
    assert "no planted bug is named 'double_vot'" in refused.stderr
    assert "double_vote" in refused.stderr

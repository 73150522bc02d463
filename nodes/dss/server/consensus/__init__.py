"""Runs the Raft engine on an asyncio loop, and coordinates the nodes of each Raft group.

Start reading at `host.py`, which connects the engine to the loop, the log and the peer links.

* The engine cycle: `cycle_scheduler.py` decides when a cycle starts, and `sync_policy.py` where its
  sync runs. `group_views.py` has the host's queries.
* Proposals: `forwarder.py` routes them to the leader with `forward_messages.py`, `backlog.py` holds
  them while there is none, and `call_sink.py` delivers the responses.
* Members: `bootstrap.py` creates the groups, `members.py` changes their members, and
  `readmission.py` adds members again after a recovery. `level_upgrader.py` raises feature levels.
* Backups: `export.py` copies a group's state, and `seeding.py` bootstraps a group from a copy.
* The network: `isolation.py`, `link_monitor.py` and `bridge.py` detect full, one-way and partial
  partitions. `monitor.py` is the base class of all monitors.
* Slow nodes: `disk_monitor.py` and `handover.py` act on a bad disk or a slow process, as
  `disk_policy.py` and `handover_policy.py` decide. `delay_meter.py` condenses the measurements.
* Shutdown: `graceful_shutdown.py` transfers the leaderships.
* Time: `wall_clock.py` is the clock by which delayed messages become due.
* Administration: `admin.py`, `events.py` and `metrics.py`. `split_vote.py` breaks elections on
  purpose, for tests of the operator.
"""

"""The commands for a move from Redis: `dss doctor --project` and `dss move-tasks`."""

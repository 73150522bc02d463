"""Moves waiting tasks between a Redis broker and a DSS broker, for `dss move-tasks`.

A move has two passes. The first moves each task that provably belongs to the application and has
not started. The second reads the old broker again and reports what it still holds, so that the
report does not depend on what the first pass has noticed.

The two brokers share no transaction. A task in transit is therefore recorded in Redis, where no
worker receives it, and the next run completes an interrupted move from that record.
"""

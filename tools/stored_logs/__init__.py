"""Records Raft logs and snapshots with the code of each release, for the tests that replay them.

    cases.py     the commands of each log
    log.py       the log that a case writes
    recorder.py  runs the cases on one release's state machines
    nodes.py     writes a data directory with one release's real nodes
    model.py     the stored format, and what is observed after each entry

See docs/internals/testing.md#stored-logs. No module here imports `dss` at its top, because the
recorder runs with the `dss` package of an old release.
"""

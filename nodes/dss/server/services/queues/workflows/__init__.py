"""The runs of workflows. See docs/internals/workflows.md.

* `journals.py`: reads a run's journal for its worker, and appends steps and signals.
* `parts.py`: divides a gather's children by queue and partition.
* `entries.py`: the encoding of a journal's entries.
* `timelines.py`: describes a run's steps for its status.
* `courier.py`: a leader's work between partitions. `jobs.py` schedules and retries it.
"""

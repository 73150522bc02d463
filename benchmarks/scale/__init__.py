"""Measure how costs grow from a usual size to ten times that size.

`meter` starts the clusters and times the steps. `waits`, `queues`, `backups` and `memory` have the
scenarios. Each scenario checks its results, so that no row is the time of a failure.
"""

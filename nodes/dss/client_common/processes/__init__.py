"""Finds and stops the processes of a command or task, for `dss lock run` and for all workers.

This package imports only the standard library and `dss.base.clock`, because helper processes that
must start quickly run it too.

Start reading at `trees.py`.
"""

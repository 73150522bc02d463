"""Computes the status of a DSSCluster. No I/O: the same inputs always give the same status.

Messages must not contain values that change on their own, such as durations or log indexes, because
every change of the status costs an API write.
"""

from dss_operator.status.conditions import CONDITIONS, compute, transitions, uses_https
from dss_operator.status.inputs import StatusInputs

__all__ = ["CONDITIONS", "StatusInputs", "compute", "transitions", "uses_https"]

"""Detects Raft elections that are stuck in a split vote, and decides how to end them.

The package reads no clock and does no I/O. Its callers, the operator and `dss doctor`, poll the
lock nodes (the Raft members) and execute the actions:

    window.add(parse_status(member, body, at_ms))            # or failed_sample(...)
    diagnoses = diagnose(window.samples(), members, policy, now_ms)
    action = decide(diagnoses, policy, record.history, busy, now)
    record = record.begin(action, now)                       # store it, then act, then:
    record = record.finish("done")
"""

from dss.remediation.decide import DISRUPTIVE, cooldown_until, decide
from dss.remediation.diagnose import diagnose
from dss.remediation.model import (
    HISTORY_MAX,
    Action,
    Attempt,
    Diagnosis,
    GroupSample,
    Policy,
    Sample,
)
from dss.remediation.record import Record
from dss.remediation.samples import SampleWindow, failed_sample, parse_status

__all__ = [
    "DISRUPTIVE",
    "HISTORY_MAX",
    "Action",
    "Attempt",
    "Diagnosis",
    "GroupSample",
    "Policy",
    "Record",
    "Sample",
    "SampleWindow",
    "cooldown_until",
    "decide",
    "diagnose",
    "failed_sample",
    "parse_status",
]

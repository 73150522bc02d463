"""`dss doctor`: diagnoses stuck elections among the lock nodes, and repairs them with --fix.

The command samples each lock node's Raft status over HTTP and diagnoses it with the same code as
the Kubernetes operator. A run does not remember the repairs that earlier runs made.

Exit codes: 0 healthy; 1 an election is stuck, a lock node is down, or any node reports a problem;
69 no lock node responds; 75 there is no leader yet, or the cause is unknown.
"""

import argparse
import json
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from dss.base.errors import EXIT_FAILED, EXIT_TRY_AGAIN, EXIT_UNREACHABLE
from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.cli.cluster.node_probes import probe_cluster, reported_problems
from dss.cli.cluster.remedies import Remediator
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, HttpClient, Problem
from dss.cli.common.progress import overwrite_line
from dss.cli.common.suggestions import command
from dss.remediation import (
    DISRUPTIVE,
    Action,
    Diagnosis,
    Policy,
    Record,
    Sample,
    SampleWindow,
    decide,
    diagnose,
    failed_sample,
    parse_status,
)

_STATUS_TIMEOUT_S: Final = 2.0
"""The timeout for a status request. A slower node counts as unresponsive."""
_SAMPLES_PER_WINDOW: Final = 10
_INTERVAL_S_MIN: Final = 0.2
_RECOVERY_S: Final = 60.0
"""The time allowed for a node's container to restart after a fix. After a fix, `dss doctor` waits
for recovery for this long plus twice its observation period (--window).
"""
_GROUPS: Final[dict[int, str]] = {META_GROUP: "metadata", LOCK_GROUP: "locks"}


def doctor(args: argparse.Namespace) -> int:
    """Observe the lock nodes' Raft elections until a diagnosis is possible, and print it.

    With --watch, continue until Ctrl-C.
    """
    client = http_client(args)
    mode = "Enforce" if args.fix else "DryRun" if args.watch else "Off"
    policy = msgspec.convert({"mode": mode, "window_ms": int(args.window * 1000)}, Policy)
    return _Doctor(client, policy, args, _Reporter(args.json)).run()


def _group_name(group_id: int) -> str:
    return _GROUPS.get(group_id, f"group {group_id}")


class _Reporter:
    """Prints what `dss doctor` finds and does: as text, or with --json as one document per line."""

    def __init__(self, as_json: bool) -> None:
        self._as_json = as_json
        self._progress = not as_json and sys.stderr.isatty()

    def emit(self, event: str, text: str, **data: Any) -> None:
        self.clear()
        now = datetime.now(UTC)
        if self._as_json:
            at = now.isoformat(timespec="milliseconds").replace("+00:00", "Z")
            text = json.dumps(
                {"at": at, "event": event, "message": text} | data, ensure_ascii=False
            )
        print(text, flush=True)

    def progress(self, text: str) -> None:
        if self._progress:
            overwrite_line(text)

    def clear(self) -> None:
        self.progress("")


class _LockNodes:
    """Samples the Raft status of every lock node.

    To reach a node, it tries both the user's configured endpoints and the URL that the node
    advertises, because either may be unreachable from this machine.
    """

    def __init__(self, client: HttpClient) -> None:
        self._client = client
        listed = client.list_nodes()
        self._advertised = {str(n["id"]): str(n["url"]) for n in listed if n.get("role") == "lock"}
        self._unidentified = list(dict.fromkeys([*client.endpoints, *self._advertised.values()]))
        self.members = list(self._advertised)
        if not self.members:
            raise CliError("the cluster lists no lock nodes. Check --endpoints")
        self.urls: dict[str, str] = {}
        """The URL at which each member has responded, by member id."""
        self._pool = ThreadPoolExecutor(max_workers=16)

    def sample_all(self) -> list[Sample]:
        """Query all lock nodes concurrently, and return one sample of Raft status for each."""
        at_ms = time.monotonic_ns() // 1_000_000
        missing = [member for member in self.members if member not in self.urls]
        urls = [*self.urls.values(), *(self._unidentified if missing else [])]
        responses = dict(zip(urls, self._pool.map(self._status, urls), strict=True))
        for url, body in responses.items():
            self._learn(url, body)
        return [self._sample(member, responses, at_ms) for member in self.members]

    def _learn(self, url: str, body: dict[str, Any] | str) -> None:
        if isinstance(body, str):
            return
        member = str(body.get("node_id"))
        if member in self.members:
            self.urls.setdefault(member, url)
        if url in self._unidentified:  # this URL is now identified, so stop probing it
            self._unidentified.remove(url)

    def _sample(
        self, member: str, responses: dict[str, dict[str, Any] | str], at_ms: int
    ) -> Sample:
        url = self.urls.get(member, self._advertised[member])
        body = responses.get(url, "not responding")
        if isinstance(body, str):
            return failed_sample(member, at_ms, f"{body} at {url}")
        return parse_status(member, body, at_ms)

    def _status(self, url: str) -> dict[str, Any] | str:
        """Return the Raft status of the node at `url`, or an error message."""
        try:
            response = self._client.get_from(url, "/v1/raft/status", _STATUS_TIMEOUT_S)
            if response is None:
                return "not responding"
            body = response.json()
        except Problem as problem:
            if problem.status in (401, 403):
                raise
            return str(problem)
        except CliError as error:
            return str(error)
        return body if isinstance(body, dict) else "its Raft status is not a JSON object"


class _Doctor:
    """One run of `dss doctor`: samples the lock nodes' Raft status, diagnoses, and may repair."""

    def __init__(
        self, client: HttpClient, policy: Policy, args: argparse.Namespace, reporter: _Reporter
    ) -> None:
        self._policy = policy
        self._client = client
        self._args = args
        self._watch = args.watch
        self._reporter = reporter
        self._window = SampleWindow(policy.window_ms)
        self._record = Record()
        self._reported: dict[int, tuple[str, ...]] = {}
        self._nodes = _LockNodes(client)
        self._remediator = Remediator(client, lambda text: reporter.emit("progress", text))
        self._window_s = policy.window_ms / 1000
        self._interval_s = max(self._window_s / _SAMPLES_PER_WINDOW, _INTERVAL_S_MIN)

    def run(self) -> int:
        started = time.monotonic()
        # Run a little longer than the window, so that the samples span all of it.
        deadline = started + self._window_s + 2 * self._interval_s
        while True:
            if self._client.follow_reset():
                self._window, self._record = SampleWindow(self._policy.window_ms), Record()
                self._nodes = _LockNodes(self._client)
            for sample in self._nodes.sample_all():
                self._window.add(sample)
            diagnoses = self._diagnose()
            self._report_changes(diagnoses)
            action = self._decide(diagnoses)
            if action.kind in DISRUPTIVE and not action.dry_run:
                deadline = time.monotonic() + 2 * self._window_s + _RECOVERY_S
            elif self._watch:
                pass  # --watch runs until Ctrl-C
            elif self._concluded(diagnoses, action) or time.monotonic() >= deadline:
                return self._verdict(diagnoses)
            else:
                self._show_progress(started)
            time.sleep(self._interval_s)

    def _diagnose(self) -> list[Diagnosis]:
        now_ms = time.monotonic_ns() // 1_000_000
        return diagnose(self._window.samples(), self._nodes.members, self._policy, now_ms)

    def _concluded(self, diagnoses: Sequence[Diagnosis], action: Action) -> bool:
        """Return True if observing the nodes for longer cannot change the final diagnosis."""
        if all(found.state == "Healthy" for found in diagnoses):
            return True
        if self._policy.mode == "Enforce":
            return action.kind == "alert" or action.reason in ("Alerted", "Cooldown")
        return any(found.state == "ElectionStuck" for found in diagnoses)

    def _decide(self, diagnoses: Sequence[Diagnosis]) -> Action:
        """Choose how to fix a stuck election, if at all. Apply the fix unless this is a dry run."""
        now = time.time()
        action = decide(diagnoses, self._policy, self._record.history, "", now)
        if action.kind == "none":
            return action
        self._record = self._record.begin(action, now)
        self._reporter.emit("action", self._describe_action(action), **msgspec.to_builtins(action))
        if action.kind in DISRUPTIVE and not action.dry_run:
            peers = dict(self._nodes.urls)
            url = peers.pop(action.member)
            outcome = self._remediator.execute(action, url, list(peers.values()))
            self._record = self._record.finish(outcome)
            self._reporter.emit("outcome", f"{action.kind} of {action.member}: {outcome}")
        return action

    # --- output -----------------------------------------------------------------------------

    def _report_changes(self, diagnoses: Sequence[Diagnosis]) -> None:
        """Print a line for each Raft group whose diagnosis has changed."""
        for found in diagnoses:
            key: tuple[str, ...] = (found.state, found.reason, found.candidate or "")
            if found.state == "Healthy":
                key = (found.state, found.message)
            if self._reported.get(found.group_id) == key:
                continue
            self._reported[found.group_id] = key
            stamp = f"{datetime.now():%H:%M:%S}  " if self._watch else ""
            self._reporter.emit(
                "diagnosis",
                f"{stamp}{_group_name(found.group_id)}: {found.state}: {found.message}",
                **msgspec.to_builtins(found),
            )

    @staticmethod
    def _describe_action(action: Action) -> str:
        name = _group_name(action.group_id)
        if action.kind not in DISRUPTIVE:
            return f"{name}: {action.kind}: {action.message}"
        remedy = "back off from the election" if action.kind == "backoff" else "restart"
        if action.dry_run:
            return f"{name}: --fix would now make {action.member} {remedy}"
        return f"{name}: making {action.member} {remedy}"

    def _show_progress(self, started: float) -> None:
        elapsed = time.monotonic() - started
        names = " ".join(self._nodes.members)
        self._reporter.progress(f"watching {names}: {elapsed:.0f} s, window {self._window_s:g} s")

    def _verdict(self, diagnoses: Sequence[Diagnosis]) -> int:
        """Print the final diagnosis, and return the command's exit code."""
        latest = {member: self._window.latest(member) for member in self._nodes.members}
        missing = {m: s.reason for m, s in latest.items() if s is not None and not s.succeeded}
        stuck = [found for found in diagnoses if found.state == "ElectionStuck"]
        problems, silent = self._probe_nodes()
        if len(missing) == len(latest):
            verdict, code = "unreachable", EXIT_UNREACHABLE
            status = command(self._args, "status")
            text = f"no lock node responds ({', '.join(latest)}). Are they running? {status}"
        elif stuck:
            verdict, code, text = "stuck", EXIT_FAILED, self._stuck_text(stuck[0])
        elif any(found.state != "Healthy" for found in diagnoses):
            verdict, code, text = "no leader", EXIT_TRY_AGAIN, self._leaderless_text(missing)
        elif missing:
            verdict, code = "degraded", EXIT_FAILED
            details = "; ".join(f"{member}: {reason}" for member, reason in missing.items())
            text = f"degraded: locks are available, but one more failure may stop them. {details}"
        elif problems:
            verdict, code, text = "degraded", EXIT_FAILED, f"degraded: {problems}"
        else:
            verdict, code = "healthy", 0
            text = "healthy: all lock nodes respond, and each of their Raft groups has a leader"
        if problems and problems not in text:
            text += f". Other problems: {problems}"
        # Scripts check locks with the exit code, so a silent queue or cache node keeps it at 0.
        if others := ", ".join(node for node in silent if node not in missing):
            text += f". No response from {others}: run {command(self._args, 'status')}"
        self._reporter.emit("verdict", text, verdict=verdict, exit_code=code)
        return code

    def _probe_nodes(self) -> tuple[str, list[str]]:
        """Return the problems that the nodes of all roles report, and the ids of silent nodes."""
        try:
            cluster, probes = probe_cluster(self._client)
        except CliError as error:  # The verdict on the lock nodes is still worth printing.
            return f"cannot check the other nodes: {error}", []
        nodes = cluster["nodes"]
        found = [f"{one['id']}: {text}" for one in nodes for text in reported_problems(one, probes)]
        silent = [one["id"] for one in nodes if not (one.get("up") or one["id"] in probes)]
        return "; ".join(found), silent

    def _stuck_text(self, found: Diagnosis) -> str:
        text = "stuck: lock requests fail until a leader is elected. "
        if found.candidate is None:
            return text + "No automatic fix is safe: check the nodes' clocks and load"
        if self._policy.mode == "Enforce":
            return text + "Backoff and restart did not help: check the clocks, load and network"
        fix = command(self._args, "doctor", "--fix")
        return text + (
            f"Next: {fix} makes {found.candidate} back off, and restarts it if that does not help"
        )

    def _leaderless_text(self, missing: dict[str, str]) -> str:
        if missing:
            details = "; ".join(f"{member}: {reason}" for member, reason in missing.items())
            return (
                "no leader, and some lock nodes are unreachable. "
                f"Start those nodes first. {details}"
            )
        watch = command(self._args, "doctor", "--watch")
        return f"no leader yet, but no split vote either. Try again shortly, or run: {watch}"

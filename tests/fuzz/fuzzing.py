"""Fuzzes a node with requests that schemathesis generates from the node's own `/openapi.json`.

Half of the cases conform to the document and half violate it. To get past errors such as "no such
session", most names come from a small pool, and most sessions, tokens and receipts come from
earlier responses. A case fails if there is no response, if the status is 500, or if the document
does not declare the response's status, content type or body.

Failures do not raise. The first failure of each kind is recorded with its request, and all are
reported at the end.
"""

import random
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, seed, settings
from schemathesis import Case, GenerationMode
from schemathesis.checks import CheckFunction
from schemathesis.core.failures import Failure, FailureGroup
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_schema_conformance,
    status_code_conformance,
)

WAIT_MS_MAX: Final = 40
"""Caps how long a case waits for a lock or a message. The document's own limit is far too long."""
RESPONSE_TIMEOUT_S: Final = 30
SLOW_S: Final = 3
"""After a slower response, the operation's remaining cases in this round are skipped. For example,
a node waits 5 s for a new member.
"""
NAMES: Final = ("a", "b", "c", "orders/42", "ünï", "a b", "%2F", "x" * 40)
STREAMING_PATHS: Final = frozenset({"/v1/locks:events"})
"""Paths that stream server-sent events, so the response never ends."""
HEADER_CHECKS: Final[list[CheckFunction]] = [status_code_conformance, content_type_conformance]
CHECKS: Final[list[CheckFunction]] = [*HEADER_CHECKS, response_schema_conformance]
ROUND_CASES: Final = 1_000
"""The approximate number of cases in one pass over all operations. Each pass meets a new node
state.
"""
REAL_FRACTION: Final = 0.75
"""The fraction of names, sessions and tokens that are replaced with real ones."""


class Fuzzer:
    """A fuzzer for the nodes of one role, which collects status counts and failures."""

    def __init__(self, urls: Sequence[str], number: int = 1) -> None:
        self.statuses: Counter[int] = Counter()
        self.failures: dict[str, str] = {}
        self._urls = urls
        self._seed = number
        self._random = random.Random(number)
        self._http = requests.Session()
        self._seen: dict[str, list[Any]] = {"session": [], "token": [], "receipt": []}
        document = self._http.get(f"{urls[0]}/openapi.json", timeout=RESPONSE_TIMEOUT_S).json()
        cluster = self._http.get(f"{urls[0]}/v1/cluster", timeout=RESPONSE_TIMEOUT_S).json()
        role, self._members = cluster["role"], [node["id"] for node in cluster["nodes"]]
        document["paths"] = {
            path: {method: each for method, each in methods.items() if role in each["x-roles"]}
            for path, methods in document["paths"].items()
        }
        _cap_waits(document)
        schema = schemathesis.openapi.from_dict(document)
        operations = [found.ok() for found in schema.get_all_operations()]
        self.operations = [each for each in operations if each.path not in STREAMING_PATHS]

    @property
    def cases(self) -> int:
        return sum(self.statuses.values())

    def run(self, cases: int) -> None:
        """Send at least `cases` generated requests, spread over all of the API's endpoints."""
        share = max(2, round(min(cases, ROUND_CASES) / len(self.operations) / 2))
        while self.cases < cases:
            self._seed += 1
            for mode in (GenerationMode.POSITIVE, GenerationMode.NEGATIVE):
                for operation in self.operations:
                    self._operation(operation, mode, share)

    def _operation(self, operation: Any, mode: GenerationMode, cases: int) -> None:
        if not any("json" in body.media_type for body in operation.body):
            mode = GenerationMode.POSITIVE  # The schema allows any name, and any binary body.
        slow = False

        @seed(self._seed)
        @settings(
            max_examples=cases,
            database=None,
            deadline=None,
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        )
        @given(case=operation.as_strategy(generation_mode=mode))
        def one(case: Case) -> None:
            nonlocal slow
            if slow:
                return
            if mode is GenerationMode.POSITIVE:
                self._use_real_values(case)
            began = time.monotonic()
            self._send(case)
            slow = time.monotonic() - began > SLOW_S

        one()

    def _use_real_values(self, case: Case) -> None:
        """Make `case` likely to refer to objects that exist, by replacing most random values.

        Names come from a small pool. Session ids, tokens and receipts come from earlier responses.
        """
        for name in case.path_parameters or {}:
            if self._random.random() < (
                REAL_FRACTION if case.method != "DELETE" else 1 - REAL_FRACTION
            ):
                pool = self._seen.get(name) or ([] if name == "node_id" else NAMES)
                if pool:
                    case.path_parameters[name] = self._random.choice(pool)
        if isinstance(case.body, dict):
            for field, pool in self._seen.items():
                if field in case.body and pool and self._random.random() < REAL_FRACTION:
                    case.body[field] = self._random.choice(pool)
            if "locks" in case.body and self._random.random() < REAL_FRACTION:
                case.body["locks"] = self._random.sample(NAMES, 2)
            if "messages" in case.body and self._random.random() < REAL_FRACTION:
                case.body = {"body": case.body.get("headers"), "key": self._random.choice(NAMES)}
            if (
                isinstance(case.body.get("receipts"), list)
                and self._random.random() < REAL_FRACTION
            ):
                case.body["receipts"] = self._seen["receipt"][-3:]

    def _send(self, case: Case) -> None:
        route = f"{case.method} {case.path}"
        # Generated strings can be real ids, and removing a member would leave it unready for good.
        if case.method == "DELETE" and (case.path_parameters or {}).get("node_id") in self._members:
            return
        try:
            response = case.call(
                base_url=self._random.choice(self._urls),
                session=self._http,
                timeout=RESPONSE_TIMEOUT_S,
            )
        except requests.RequestException as error:
            if isinstance(
                error, requests.exceptions.InvalidHeader | requests.exceptions.InvalidURL
            ):
                return  # the HTTP client cannot send this request
            self._record_failure(f"{route}: {type(error).__name__}", case, str(error))
            return
        self.statuses[response.status_code] += 1
        self._remember(response.content and _json(response))
        if response.status_code == 500:
            self._record_failure(f"{route}: 500", case, response.text[:300])
        declared = case.operation.definition.raw["responses"].get(str(response.status_code), {})
        # A stored value has the media type that its writer claimed, so it must not be parsed.
        is_opaque = "*/*" in declared.get("content", {})
        try:
            case.validate_response(response, checks=HEADER_CHECKS if is_opaque else CHECKS)
        except FailureGroup as group:
            for failure in group.exceptions:
                self._record_check_failure(
                    route, failure, case, response.status_code, response.text
                )
        except Failure as failure:
            self._record_check_failure(route, failure, case, response.status_code, response.text)

    def _record_check_failure(
        self, route: str, failure: Any, case: Case, status: int, text: str
    ) -> None:
        kind = f"{route}: {getattr(failure, 'title', type(failure).__name__)} ({status})"
        self._record_failure(kind, case, f"{str(failure)[:600]}\n{text[:300]}")

    def _record_failure(self, kind: str, case: Case, detail: str) -> None:
        self.failures.setdefault(kind, f"{kind}\n{case.as_curl_command()[:600]}\n{detail}\n")

    def _remember(self, body: Any) -> None:
        """Remember the sessions, tokens and receipts in a response for later cases."""
        if isinstance(body, dict):
            for field, pool in self._seen.items():
                if isinstance(body.get(field), str | int):
                    pool.append(body[field])
                    del pool[:-20]
            for message in body.get("messages") or ():
                self._remember(message)

    def report(self) -> str:
        counts = ", ".join(f"{status}: {n}" for status, n in sorted(self.statuses.items()))
        return f"{self.cases} cases over {len(self.operations)} operations; {counts}"


def _cap_waits(node: Any) -> None:
    """Lower the maximum of every `wait_ms` in the OpenAPI document, in place."""
    if isinstance(node, dict):
        wait = node.get("wait_ms")
        if isinstance(wait, dict):
            node["wait_ms"] = {"type": "integer", "minimum": 0, "maximum": WAIT_MS_MAX}
        for value in node.values():
            _cap_waits(value)
    elif isinstance(node, list):
        for value in node:
            _cap_waits(value)


def _json(response: Any) -> Any:
    try:
        return response.json()
    except ValueError:
        return None

"""Downloads each Raft group's state and payloads from its leader, for `dss backup`."""

import secrets
import time

from dss.base.errors import EXIT_TRY_AGAIN
from dss.base.limits import BACKUP_IDLE_MS_MAX
from dss.cli.backup.leaders import RETRY_DELAY_S, STATUS_TIMEOUT_S, Leaders
from dss.cli.backup.partition_marks import PartitionMarks
from dss.cli.common.http import CliError, HttpClient, Problem, Response, parse_node_list
from dss.server.core.payloads import Payloads
from dss.server.storage.manifest import Part, digest
from dss.server.storage.payloads import decode_file


class StateFetcher:
    """Downloads each Raft group's state from its leader. Implements `archive.Source`.

    Args:
        wait_s: how long to wait for each group to have a reachable leader.
    """

    def __init__(self, client: HttpClient, wait_s: float) -> None:
        self._client = client
        cluster = client.cluster()
        listed = [node["url"] for node in parse_node_list(cluster) if node["role"] != "cache"]
        self.has_queues = any(node["role"] == "queue" for node in parse_node_list(cluster))
        self.has_cache = any(node["role"] == "cache" for node in parse_node_list(cluster))
        self.cluster_id = str(cluster["cluster_id"])
        # Try both: outside the cluster only the endpoints may be reachable, and inside it the
        # endpoint may be a single load balancer.
        self._leaders = Leaders(client, list(dict.fromkeys([*listed, *client.endpoints])), wait_s)
        self._id = secrets.token_hex(8)
        self.marks = PartitionMarks(client, self._leaders, self._id)
        self._holders: set[str] = set()
        """The nodes that may hold payload files of the current group for this backup."""
        self._exporter = ""
        """The node that exported the last state. It keeps that state's payloads for the backup."""

    def state(self, group: int) -> tuple[Part, bytes]:
        """Download a Raft group's state, retrying until the group's leader responds.

        Return the group's entry for the backup manifest, and the state.

        Raises:
            CliError: no leader responded in time, or the response failed verification.
        """
        path = f"/v1/raft/groups/{group}/state?backup={self._id}"
        found = self._leaders.request(group, lambda url: self._request(url, path))
        self._exporter, self._holders = found.endpoint, {found.endpoint}
        return self._verify(group, found), found.body

    def payloads(self, group: int, after: int, through: int) -> tuple[int, Payloads]:
        """Download the first part of a range of a partition's payloads. See `archive.Source`.

        If the node that exported the state fails, the download continues from the new leader.

        Raises:
            CliError: no replica supplied the payloads in time.
        """
        path = f"/v1/raft/groups/{group}/payloads?backup={self._id}&after={after}&through={through}"
        deadline_s = time.monotonic() + self._leaders.wait_s
        while True:
            for url in dict.fromkeys([self._exporter, *self._leaders.of(group)]):
                self._holders.add(url)
                found = self._request(url, path)
                if isinstance(found, Response):
                    self._exporter = url
                    return self._verify_payloads(group, after, through, found)
            if time.monotonic() >= deadline_s:
                message = f"no backup was created: group {group}: {found}"
                raise CliError(message, EXIT_TRY_AGAIN, "unavailable")
            time.sleep(RETRY_DELAY_S)
            self._leaders.refresh()

    def release(self, group: int) -> None:
        """Let the nodes free a partition's payload files. If that fails, their holds expire."""
        path = f"/v1/raft/groups/{group}/hold?backup={self._id}"
        for url in self._holders:
            self._client.delete_at(url, path, STATUS_TIMEOUT_S)

    def _request(self, url: str, path: str) -> Response | str:
        """Request an export. Return the response, or the reason for a retryable failure."""
        try:
            response = self._client.get_from(url, path, BACKUP_IDLE_MS_MAX / 1_000)
        except Problem as problem:
            if problem.status == 404:
                return f"{url} cannot export its state. Does it run a release without backups?"
            if problem.status not in (429, 502, 503, 504):
                raise
            return str(problem)
        return response or f"{url} is not responding"

    def _check_cluster(self, response: Response) -> None:
        if response.headers.get("dss-cluster-id") != self.cluster_id:
            raise CliError(
                f"{response.endpoint} is not in cluster {self.cluster_id!r}: check --endpoints"
            )

    def _verify_payloads(
        self, group: int, after: int, through: int, response: Response
    ) -> tuple[int, Payloads]:
        self._check_cluster(response)
        try:
            start, end, payloads = decode_file(group, response.body)
            if start != after or not after < end <= through:
                raise ValueError("another range")
        except ValueError as error:
            raise CliError(f"group {group}: {error} from {response.endpoint}") from error
        return end, payloads

    def _verify(self, group: int, response: Response) -> Part:
        """Check a downloaded state's cluster id and checksum, and return its manifest entry."""
        self._check_cluster(response)
        headers, sha256 = response.headers, digest(response.body)
        if headers["dss-sha256"] != sha256:
            raise CliError(f"group {group}: checksum mismatch from {response.endpoint}")
        index, log_ms = int(headers["dss-index"]), int(headers["dss-log-ms"])
        return Part(group, index, log_ms, len(response.body), sha256)

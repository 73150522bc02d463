"""The routes that report on the cluster and its Raft groups, and that administer those groups."""

from collections.abc import Callable, Mapping
from typing import Annotated, Any

import msgspec
from aiohttp import web

from dss.base.errors import WrongRole
from dss.base.levels import BASE_LEVEL
from dss.base.limits import LABEL_CHARS_MAX, NAME_BYTES_MAX, RESTART_REASON_CHARS_MAX
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import ADMIN_ONLY, ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, query_number, read_json
from dss.server.api.common.routes import Route
from dss.server.common.internal_limits import BACKOFF_MS_MAX
from dss.server.common.node_problems import describe
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.consensus.admin import RaftAdmin
from dss.server.consensus.events import RaftEvent
from dss.server.consensus.members import RaftMembers


class NodeView(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One node of the cluster, as the responding node sees it."""

    id: str
    """The node's id, such as `lock-1`."""
    role: str
    """The node's role: `lock`, `queue` or `cache`."""
    url: str
    """The base URL of the node's HTTP API, as the other nodes reach it."""
    up: bool
    """True if the responding node is connected to this node, or is this node."""
    since_ms: int = 0
    """How long the responding node's connection to this node has been up or down, in ms. Absent in
    the responding node's own entry.
    """
    reason: str = ""
    """Why the responding node is not connected to this node. Absent if there is no reason to
    report.
    """
    problems: dict[str, str] = {}
    """What the node has found wrong with itself: a message for each cause, such as `disk_slow`.
    Absent if there is nothing, or if the responding node is not connected to it.
    """


class ClusterView(msgspec.Struct, kw_only=True):
    """The nodes of the cluster, as the responding node sees them."""

    cluster_id: str
    """The id of the cluster, which all of its nodes share."""
    node_id: str
    """The id of the responding node."""
    role: str
    """The role of the responding node: `lock`, `queue` or `cache`."""
    nodes: list[NodeView]
    """All configured nodes, including the responding node."""
    installation_id: str = ""
    """The random id that the cluster got when it was created or restored. Empty until the node has
    learned it.
    """


class LinkView(msgspec.Struct):
    """The state of the connection from the responding node to another node."""

    up: bool
    """True if the two nodes are connected."""
    since_ms: int
    """How long the connection between the two nodes has been up or down, in ms."""


class RaftStatus(msgspec.Struct, kw_only=True):
    """The responding node's own view of its peer links and Raft groups."""

    node_id: str
    """The id of the responding node."""
    boot_id: str
    """A random id that changes with every start of the process."""
    role: str
    """The node's role: `lock`, `queue` or `cache`."""
    version: str
    """The DSS release that the node runs."""
    feature_level: int
    """The highest feature level that this node is configured to support. A feature level is a
    number that determines which features are enabled, and rises after an upgrade. The level that
    each Raft group actually uses is in `groups`.
    """
    links: dict[str, LinkView]
    """The state of the peer link to each other node, by node id."""
    groups: list[dict[str, Any]]
    """The status of each Raft group on this node: `group_id`, `role`, `leader`, `term`,
    `voted_for`, `last_log_term`, `last_log_index`, `feature_level` and more.
    """
    problems: dict[str, str] = {}
    """What the node has found wrong with itself: a message for each cause, such as `disk_slow`."""


class RaftEventList(msgspec.Struct):
    """The recent events of the responding node's Raft members."""

    node_id: str
    """The id of the responding node."""
    boot_id: str
    """A random id that changes with every start of the process."""
    now_ms: int
    """The node's current Unix time, in ms. Pass it as `since_ms` to get only newer events."""
    started_at_ms: int
    """The Unix time at which the node's process started, in ms."""
    items: list[RaftEvent]
    """The events, oldest first."""


class RestartReport(msgspec.Struct, forbid_unknown_fields=True):
    """A report that a peer of the receiving node has been restarted to end a stuck election."""

    member: Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
    """The id of the restarted node."""
    boot_id: Annotated[str, msgspec.Meta(min_length=1, max_length=LABEL_CHARS_MAX)]
    """The `boot_id` of the stopped process, from `GET /v1/raft/status`."""
    by: Annotated[str, msgspec.Meta(min_length=1, max_length=LABEL_CHARS_MAX)]
    """The program that restarted the node."""
    reason: Annotated[str, msgspec.Meta(max_length=RESTART_REASON_CHARS_MAX)]
    """Why the program restarted the node."""


class RestartRecorded(msgspec.Struct):
    """Confirms that the node has recorded a peer's restart."""

    group_ids: list[int]
    """The Raft groups that have a new `restart` event: those in which the peer votes."""


GroupId = Annotated[int, msgspec.Meta(ge=0)]
WaitMs = Annotated[int, msgspec.Meta(ge=1, le=BACKOFF_MS_MAX)]


class BackoffRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Asks a node to stop campaigning for leadership of one Raft group for a while."""

    group_id: GroupId
    """The id of the Raft group, as listed by `GET /v1/raft/status`."""
    boot_id: str | None = None
    """The `boot_id` from `GET /v1/raft/status`, which changes with every start of the node. If the
    node has restarted since, the request fails with 409 `boot_mismatch`. Null skips the check.
    """
    wait_ms: WaitMs | None = None
    """How long the node must not start an election, in ms. Null means twice the longest election
    timeout.
    """


class BackoffAnswer(msgspec.Struct):
    """Confirms that the node will not start an election for a while."""

    group_id: int
    """The id of the Raft group."""
    role: str
    """The node's Raft role when the request arrived."""
    term: int
    """The node's current Raft term in this group."""
    wait_ms: int
    """How long the node will not start an election, in ms."""


class TransferRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The Raft group whose leadership should move, and optionally its next leader."""

    group_id: GroupId
    """The id of the Raft group, as listed by `GET /v1/raft/status`."""
    to: str | None = None
    """The id of the voter that should lead. Null selects the one with the most up-to-date log."""


class TransferAnswer(msgspec.Struct):
    """The leadership of a Raft group after a transfer."""

    group_id: int
    """The id of the Raft group."""
    leader: str
    """The id of the new leader."""
    term: int
    """The Raft term of the new leader."""


class MemberView(msgspec.Struct):
    """One member of a Raft group, as the group's leader sees it."""

    node_id: str
    """The id of the member's node."""
    incarnation: str
    """The id of the node's data directory. A node that lost its disk restarts with a new id."""
    role: str
    """`voter`, or `learner` for a member that is catching up and will be promoted automatically."""
    leader: bool
    """True if this member leads the group."""
    up: bool
    """True if the leader is connected to this member, and the member has not lost its disk."""
    lost_disk: bool
    """True if the node's data directory is not the one with which it joined the Raft group. The
    node has lost its data, and the member must be replaced.
    """
    lag: int
    """The number of log entries that the member has not acknowledged yet."""
    last_contact_ms: int
    """The time since the leader last heard from this member, in ms. 0 for the leader itself."""
    supports_level: int | None = None
    """The highest feature level (a number that determines which features are enabled) that the
    member supports, or null if the member is not connected.
    """


class GroupMembersView(msgspec.Struct):
    """The membership of one Raft group."""

    group_id: int
    """The id of the Raft group."""
    leader: str
    """The id of the node that leads the group."""
    term: int
    """The leader's Raft term."""
    change_under_way: bool
    """True if a membership change has started and is not committed yet."""
    members: list[MemberView]
    """The group's voters and learners."""
    feature_level: int = BASE_LEVEL
    """The feature level that the Raft group uses: a number that determines which features are
    enabled. It rises after an upgrade, once all members support a higher level.
    """


class MembersView(msgspec.Struct):
    """The membership of the Raft groups that run on the lock nodes."""

    groups: list[GroupMembersView]
    """One entry per Raft group."""


class AddMemberRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The lock node to add to the Raft groups."""

    node_id: Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
    """The id of a running lock node."""


ClusterLookup = Callable[[str], dict[str, Any]]
"""Returns the body of `GET /v1/cluster` for a URL scheme."""


def node_url(node: NodeSpec, scheme: str) -> str:
    """Return the base URL of a node's HTTP API.

    A response names other nodes with the scheme of its own request. A client that uses TLS thus
    keeps to it, and a plaintext client is not sent to a node that does not speak TLS yet.
    """
    host = f"[{node.host}]" if ":" in node.host else node.host
    return f"{scheme}://{host}:{node.port}"


def cluster_view(
    config: NodeConfig,
    links: Mapping[str, Mapping[str, Any]],
    scheme: str,
    problems_of: Callable[[str], list[str]] = lambda node_id: [],
    installation_id: str = "",
) -> dict[str, Any]:
    """Build the body of `GET /v1/cluster` from the configured nodes and `Transport.links()`."""
    nodes = []
    for peer in config.peers:
        is_self = peer.id == config.node_id
        link = links.get(peer.id, {})
        nodes.append(
            NodeView(
                id=peer.id,
                role=config.role_of(peer.id) or "",
                url=node_url(peer, scheme),
                up=is_self or bool(link.get("up", False)),
                since_ms=0 if is_self else int(link.get("since_ms", 0)),
                reason="" if is_self else str(link.get("reason", "") or ""),
                problems=describe(problems_of(peer.id)),
            )
        )
    view = ClusterView(
        cluster_id=config.cluster_id,
        node_id=config.node_id,
        role=config.role,
        nodes=nodes,
        installation_id=installation_id,
    )
    body: dict[str, Any] = msgspec.to_builtins(view)
    return body


def member_routes(config: NodeConfig, members: RaftMembers | None) -> list[Route]:
    """Return the routes that manage the membership of the lock nodes' Raft groups.

    `members` is None on queue and cache nodes, where these routes respond with 421.
    """

    def service(request: web.Request) -> RaftMembers:
        if members is None:
            urls = [node_url(peer, request.scheme) for peer in config.raft_peers]
            raise WrongRole(
                f"{config.node_id} is a {config.role} node; membership is managed by the lock "
                f"nodes: {', '.join(urls)}",
                role="lock",
                urls=urls,
            )
        return members

    async def view(request: web.Request) -> web.Response:
        return result_response(200, await service(request).view())

    async def add(request: web.Request) -> web.Response:
        body = await read_json(request, AddMemberRequest)
        return result_response(200, await service(request).add(body.node_id))

    async def remove(route: Route, request: web.Request) -> web.Response:
        node_id = path_name(request, "node_id")
        removal = service(request).remove(node_id)
        audited = caller_of(request).audit_removal(route.audit_event, node_id, removal)
        return result_response(200, await audited)

    errors = (409, 421, 503, 504)
    return [
        Route(
            id="list_members", method="GET", path="/v1/raft/members",
            handler=view, permission=ADMIN_ONLY,
            response=MembersView, errors=errors,
            summary="List the members of the lock nodes' Raft groups, as their leaders see them",
        ),
        Route(
            id="add_member", method="POST", path="/v1/raft/members",
            handler=add, permission=ADMIN_ONLY,
            request=AddMemberRequest, response=MembersView, errors=errors,
            summary="Add a lock node as a learner; it becomes a voter when it has caught up",
        ),
        Route(
            id="remove_member", method="DELETE", path="/v1/raft/members/{node_id}",
            handler=remove, permission=ADMIN_ONLY, audit_event="node_removed",
            response=MembersView, errors=(404, *errors),
            summary="Remove a lock node; if it is the leader, it transfers leadership first",
        ).bind(),
    ]  # fmt: skip


def event_routes(admin: RaftAdmin) -> list[Route]:
    """Return the routes for the Raft events of a lock or queue node."""

    async def events(request: web.Request) -> web.Response:
        group, since_ms = query_number(request, "group_id"), query_number(request, "since_ms")
        return result_response(200, admin.events(group, since_ms or 0))

    async def record_restart(request: web.Request) -> web.Response:
        report = await read_json(request, RestartReport)
        caller = caller_of(request).name
        groups = admin.record_restart(**msgspec.structs.asdict(report), caller=caller)
        return result_response(200, RestartRecorded(groups))

    return [
        Route(
            id="list_raft_events", method="GET", path="/v1/raft/events",
            handler=events, permission=ANY_TOKEN,
            query={
                "group_id": "Only list the events of this Raft group.",
                "since_ms": "Only list the events after this Unix time, in ms.",
            },
            query_types={"group_id": int, "since_ms": int}, response=RaftEventList,
            summary="List this node's recent role changes, votes, backoffs and restarts",
        ),
        Route(
            id="record_restart", method="POST", path="/v1/raft/events",
            handler=record_restart, permission=ADMIN_ONLY,
            request=RestartReport, response=RestartRecorded, errors=(404,),
            summary="Record that a remediation has restarted one of this node's peers",
        ),
    ]  # fmt: skip


def routes(admin: RaftAdmin) -> list[Route]:
    """Return a node's Raft routes. Those that change state require an admin token."""

    async def status(request: web.Request) -> web.Response:
        return result_response(200, admin.status())

    async def backoff(request: web.Request) -> web.Response:
        body = await read_json(request, BackoffRequest)
        return result_response(200, admin.backoff(body.group_id, body.wait_ms, body.boot_id))

    async def transfer(request: web.Request) -> web.Response:
        body = await read_json(request, TransferRequest)
        return result_response(200, await admin.transfer(body.group_id, body.to))

    return [
        Route(
            id="get_raft_status", method="GET", path="/v1/raft/status",
            handler=status, permission=ANY_TOKEN,
            response=RaftStatus,
            summary="Get this node's peer links and Raft groups: role, term, leader, indexes",
        ),
        Route(
            id="withdraw_candidacy", method="POST", path="/v1/raft/backoff",
            handler=backoff, permission=ADMIN_ONLY,
            request=BackoffRequest, response=BackoffAnswer, errors=(404, 409),
            summary="Withdraw this member's candidacy in one group and skip the next election",
        ),
        Route(
            id="transfer_leadership", method="POST", path="/v1/raft/transfer",
            handler=transfer, permission=ADMIN_ONLY,
            request=TransferRequest, response=TransferAnswer, errors=(404, 409, 503),
            summary="Transfer this member's leadership of one group to another voter",
        ),
    ]  # fmt: skip

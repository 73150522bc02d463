"""Decides the role changes of a Redis pair. The functions are pure, and are model-checked.

Theory of operation
-------------------

A server starts without a role. Its setting `min-replicas-to-write 1` makes it refuse writes, and it
lacks the user with which its peer would replicate from it. A server that restarts empty therefore
cannot erase its peer. A primary runs *alone* while that setting is 0.

Every batch of requests ends with a *barrier*, which passes if the standby has confirmed everything
before it, or if the primary runs alone. The invariant is that **every server that can pass a
barrier holds every acknowledged write**.

Each cache node runs a *keeper*. Any keeper may stall or crash anywhere in a step:

1. Read the record of the roles. It may be outdated.
2. Connect to the reachable servers, disconnect the keepers of earlier terms, and observe.
3. Decide, and compare-and-swap the record to the next term, without a standby.
4. Act on the connections from 2, and never reconnect.

The invariant needs no clock:

* A recorded standby is complete. The barrier of its admission covers earlier writes, later writes
  wait for it, and it leaves the record before the primary runs alone.
* A deposed primary is not alone, and its only replica has left, so it passes no barrier.
* A stalled keeper connected before its swap, so a later keeper disconnects it from a server before
  relying on that server.
* A restarted standby has another `run_id`, and an empty primary is not resumed while its peer may
  hold data. The recorded primary is observed first. Otherwise it could fill a peer that was seen
  empty, and then lose its disk.

A disk can also lose acknowledged writes, as when it is repaired or reverted. A server that has data
is therefore passed over or overwritten only for a copy that includes that data (history.py).
"""

from collections.abc import Mapping
from typing import Literal

import msgspec

from dss.server.backing_store.redis.pair.history import WHOLE, Copy
from dss.server.core.metadata.commands import StoreRoles


class View(msgspec.Struct, frozen=True):
    """A server that responds, has loaded its data, and has the settings of a pair."""

    run_id: str
    has_data: bool
    is_primary: bool = False
    """True if a keeper has made this process a primary. It may have been deposed since."""
    is_alone: bool = False
    follows: str = ""
    """The `run_id` of the primary to which the server is attached."""
    is_synced: bool = False
    """True if the server has received its primary's data, and has written it to its disk."""
    was_attached: bool = False
    """True if this process's last role was that of a replica."""
    copy: Copy | None = None
    """None if it was not read. A step reads it, unless Redis may evict the slot records."""

    def includes(self, other: View) -> bool:
        """Return False if `other` may have acknowledged writes that this server lacks."""
        if not other.has_data or self.copy is None or other.copy is None:
            return True
        return self.copy.includes(other.copy)


class Step(msgspec.Struct, frozen=True):
    """A role change, after which the server named `primary` is the primary.

    * `run_alone`: promote or resume that server, or drop its standby.
    * `attach`: make the other server replicate from it.
    * `admit`: make writes wait for the other server, and record it as the standby.
    """

    action: Literal["run_alone", "attach", "admit"]
    primary: str


Views = Mapping[str, View]
"""The usable servers, by name."""
Link = Literal["steady", "uncertain", "failing"]
"""How the primary's recent barriers went. Safety does not depend on this estimate."""


def decide(roles: StoreRoles, views: Views, link: Link) -> Step | None:
    """Return the step that is due, or None."""
    primary = views.get(roles.primary)
    if primary is None or not primary.is_primary:
        name = _complete_server(roles, views)
        return Step("run_alone", name) if name else None
    other = next((view for name, view in views.items() if name != roles.primary), None)
    is_detached = other is not None and other.follows != primary.run_id
    if roles.standby:
        is_behind = is_detached or link == "failing" or primary.is_alone
        return Step("run_alone", roles.primary) if is_behind else None
    if other is not None and other.is_synced and not is_detached and link == "steady":
        return Step("admit", roles.primary)
    if not primary.is_alone:  # an earlier step was interrupted
        return Step("run_alone", roles.primary)
    may_attach = is_detached and not unmatched_server(roles.primary, views)
    return Step("attach", roles.primary) if may_attach else None


def unmatched_server(name: str, views: Views) -> str:
    """Return the server that has data which the server `name` lacks, or ""."""
    return next((other for other, view in views.items() if not views[name].includes(view)), "")


def superseded_by(roles: StoreRoles, views: Views, name: str, *, force: bool) -> dict[str, float]:
    """Return what the server `name` adds to its history when it becomes the primary."""
    view, found = views[name], {}
    if view.copy is not None and not view.copy.timeline.startswith(view.run_id):
        is_complete = view.was_attached or view.is_primary
        found[view.copy.timeline] = WHOLE if is_complete else view.copy.position
    if force:
        visible = (each.copy.timeline for each in views.values() if each.copy)
        found |= dict.fromkeys((roles.primary_run_id, *visible), WHOLE)
    return found


def _complete_server(roles: StoreRoles, views: Views) -> str:
    """Return a server that is known to hold every acknowledged write that still exists, or ""."""
    for name, view in views.items():
        if view.run_id == roles.standby:
            return name
    name = _last_primary(roles, views)
    if not name or views[name].was_attached or not (newer := unmatched_server(name, views)):
        return name
    # A recorded standby had every write when it stopped. Any other server may be outdated too.
    return newer if roles.standby and not unmatched_server(newer, views) else ""


def _last_primary(roles: StoreRoles, views: Views) -> str:
    """Return the server that holds every write if its disk is intact, or ""."""
    with_data = [name for name, view in views.items() if view.has_data]
    if roles.primary in with_data:
        return roles.primary
    if len(views) < 2:
        return ""
    if not with_data:
        return roles.primary if roles.primary in views else next(iter(views))
    if roles.primary:
        return ""
    # The pair is new, or the restore of a backup has reset the record.
    candidates = [name for name, view in views.items() if view.is_primary] or with_data
    return candidates[0] if len(candidates) == 1 else ""


def promotion_refusal(roles: StoreRoles, views: Views, name: str, *, force: bool) -> str:
    """Return why an administrator may not promote the usable server `name`, or ""."""
    complete = _complete_server(roles, views)
    primary = views.get(roles.primary)
    if views[name].run_id == roles.standby:
        return ""
    if primary is not None and primary.is_primary:
        if unmatched_server(roles.primary, views):
            return f"first stop {roles.primary}, and then restart the cache nodes"
        return f"{roles.primary} is the primary, and {name} may lack writes. Wait for it to sync"
    if complete:
        return "" if complete == name else f"{complete} holds every write, and is being promoted"
    return "" if force else f"{name} may lack acknowledged writes. To accept that loss, use --force"

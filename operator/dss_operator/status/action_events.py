"""Builds the Events that report which objects a reconcile created, changed or deleted. No I/O."""

from dss.deploy.kube import secret_names
from dss.deploy.kube.tls import authority_name, bundle_name, tls_secret_names
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.secret_cache import SecretCache
from dss_operator.clients.events import Event
from dss_operator.plan.apply import Outcome
from dss_operator.plan.plan import mounted_secrets
from dss_operator.plan.pvcs import is_bound
from dss_operator.state import (
    RESTARTED_AT,
    ROTATE_CLUSTER_SECRET,
    TEST_MODE,
    Action,
    Key,
    Observed,
    Resource,
)


class ActionReporter:
    """Reports one cluster's actions, and distinguishes intended changes from repairs of drift."""

    def __init__(self, secrets: SecretCache) -> None:
        self._secrets = secrets
        self._last_inputs: tuple[object, ...] = ()

    def report(
        self, resource: Resource, context: ReconcileContext, outcome: Outcome, has_user_tokens: bool
    ) -> tuple[list[Event], bool]:
        """Return the Events for the executed actions, and whether pods have new files to load."""
        name, done = resource.name, outcome.done
        observed, findings = context.observed, context.findings
        # Secrets that were in use but whose values are unknown were lost, and get new values.
        lost = _secrets_in_use(name, observed) - self._secrets.stored.keys()
        created = {(a.kind, a.name) for a in done if a.verb == "create"}
        inputs = (
            resource.generation,
            *map(resource.annotations.get, (RESTARTED_AT, TEST_MODE, ROTATE_CLUSTER_SECRET)),
            context.ref.tls_only,
        )
        changed, self._last_inputs = inputs != self._last_inputs, inputs
        applied = {a.name for a in done if a.verb == "apply"}
        new_tokens = f"{name}-auth" in applied
        changed = changed or bool(findings.in_progress) or (new_tokens and has_user_tokens)
        # The restore ConfigMap changes when a restore completes, which is not drift.
        changed = changed or outcome.affects("ConfigMap", f"{name}-restore")
        # Nor is the renewal of a certificate or CA.
        new_certificates = not applied.isdisjoint(tls_secret_names(name))
        changed = changed or new_certificates or bundle_name(name) in applied
        events = _events_for_actions(done, {("Secret", s) for s in lost} & created, changed=changed)
        if not (outcome.refused or outcome.conflicts):
            events += findings.events_if_applied
        secret = f"{name}-cluster"
        rotated = secret in applied and self._secrets.is_rotated(secret)
        if rotated:
            message = f"Secret {secret} has a new value, which the nodes load without a restart"
            events.append(Event("Normal", "ClusterSecretRotated", message))
        peers = ("ConfigMap", f"{name}-peers")
        live_peers = observed.owned.get(peers, {}).get("data")
        new_peers = any((a.kind, a.name) == peers and a.obj.get("data") != live_peers for a in done)
        return events, new_tokens or rotated or new_certificates or (changed and new_peers)


def _secrets_in_use(cluster: str, observed: Observed) -> set[str]:
    """Return the generated Secrets whose values pods or clients may already have.

    Volumes without any StatefulSet are left from a previous cluster, which may have used them all.
    """
    names = set(secret_names(cluster))
    has_sets = any(kind == "StatefulSet" for kind, _ in observed.owned)
    if not has_sets and any(map(is_bound, observed.pvcs.values())):
        return names | {authority_name(cluster)}
    return names & mounted_secrets(observed)


def _events_for_actions(
    done: list[Action], replaced_secrets: set[Key], *, changed: bool
) -> list[Event]:
    """Return the Kubernetes Events that report the executed actions in `done`.

    All creations share one Event, as do all deletions of objects that are no longer needed. Each
    other change gets its own Event.

    Args:
        replaced_secrets: the Secrets that were lost, and recreated with new values.
        changed: True if the desired state changed since the last reconcile, or if this is the first
            one. Writes are then reported as `Updated` instead of `Repaired`.
    """
    events = []
    created = [f"{a.kind} {a.name}" for a in done if a.verb == "create"]
    if len(created) > 3:
        events.append(Event("Normal", "Created", f"created {len(created)} objects"))
    elif created:
        events.append(Event("Normal", "Created", f"created {', '.join(created)}"))
    for action in done:
        subject = f"{action.kind} {action.name}"
        if action.verb in ("apply", "strip") and changed:
            events.append(Event("Normal", "Updated", f"{subject}: {action.detail}"))
        elif action.verb in ("apply", "strip"):
            events.append(
                Event("Normal", "Repaired", f"{subject}: reverted drift in {action.detail}")
            )
        elif action.verb == "grow":
            events.append(Event("Normal", "Growing", f"expanding {subject} {action.detail}"))
        elif action.verb in ("recreate", "discard"):
            events.append(
                Event("Normal", "Recreated", f"{subject}: {action.detail} cannot be changed")
            )
    pruned = [f"{a.kind} {a.name}" for a in done if a.verb == "prune"]
    if pruned:
        text = ", ".join(pruned[:5]) + (f" and {len(pruned) - 5} more" if len(pruned) > 5 else "")
        events.append(Event("Normal", "Pruned", f"removed {text}: no longer needed"))
    for _, name in sorted(replaced_secrets):
        events.append(
            Event(
                "Warning", "SecretReplaced",
                f"Secret {name} was missing although the cluster has pods or volumes, and has new "
                "values. Clients need the new tokens or CA, and running pods keep the old values "
                "until they restart (annotation dss.io/restartedAt)",
            )
        )  # fmt: skip
    return events

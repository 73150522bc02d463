"""Decides when the Prometheus of an earlier operator gets the metrics token. No I/O."""

from dss.deploy.kube.monitoring import TOKEN_VOLUME
from dss_operator.plan.last_applied import last_applied_of
from dss_operator.state import RESTARTED_AT, Observed, Resource


def prometheus_predates_token(resource: Resource, observed: Observed, image: str) -> bool:
    """Return True if Prometheus lacks the token, and must not be restarted to get it.

    An operator upgrade must restart no pod. The token is therefore added when the user requests a
    restart, or an upgrade to `image`. Prometheus then has it before the queue nodes require it,
    because the lock nodes are upgraded first.
    """
    live = observed.owned.get(("StatefulSet", f"{resource.name}-prometheus"))
    applied = last_applied_of(observed, f"{resource.name}-queue")
    nodes = observed.owned.get(("StatefulSet", f"{resource.name}-queue"))
    if live is None or applied is None or nodes is None:
        return False
    variables = nodes["spec"]["template"]["spec"]["containers"][0]["env"]
    if all(variable["name"] != "AUTH_TOKENS_FILE" for variable in variables):
        return False  # Prometheus needs a token only once the user turns authentication on.
    template = live["spec"]["template"]
    has_token = any(volume["name"] == TOKEN_VOLUME for volume in template["spec"]["volumes"])
    restarted_at = (template["metadata"].get("annotations") or {}).get(RESTARTED_AT, "")
    is_restarting = restarted_at != resource.annotations.get(RESTARTED_AT, "")
    is_upgrading = applied.images.get("queue") != image
    return not (has_token or is_restarting or is_upgrading)

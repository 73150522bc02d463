"""Cache requests that also work while the link between two cache nodes is cut."""

from typing import Any

from dss.base.limits import CACHE_TAGS_MAX
from dss.cli.common.http import HttpClient, Problem, Response, query


def cache_request(
    client: HttpClient, method: str, path: str, body: Any = None, **options: Any
) -> Response:
    """Send a request, with the states of the tags that its node cannot reach."""
    for _ in range(2 * CACHE_TAGS_MAX):
        try:
            return client.request("cache", method, path, body, **options)
        except Problem as problem:
            if not (check := problem.document.get("tag_check")):
                raise
        state = client.request("cache", "POST", "/v1/cache:check-tag", check).json()["state"]
        if body is None:
            path += ("&" if "?" in path else "?") + query(tag_state=state)[1:]
        else:
            body = body | {"tag_states": [*body.get("tag_states", ()), state]}
    return client.request("cache", method, path, body, **options)

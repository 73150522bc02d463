"""What an operation requires of a token. `auth.authorize` checks these requirements.

Each operation's record (routes.py) has one `Permission`, which applies to both transports. On a
stream, the dispatcher checks it against the request's arguments. Over HTTP, app.py checks its
action for the name in the path. If a route also takes names from its query or body, its handler
must pass the arguments to `Caller.authorize`. A listing must omit the names outside the scope.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec


class Requirement(msgspec.Struct, frozen=True, gc=False):
    """An action that a token must be allowed to perform on a name."""

    action: str
    name: str = ""
    partial: bool = False
    """True if `name` is a prefix, and one allowed name that starts with it is enough. A listing
    then returns only the allowed names.
    """


Requirements = Callable[[Any], Iterable[Requirement]]
"""A function that returns the requirements of a request, given its arguments."""


class Permission(msgspec.Struct, frozen=True):
    """The role and the scope that a token needs for an operation."""

    action: str | None = None
    """The action that a scoped token needs, or None if the operation has no action."""
    requirements: Requirements | None = None
    """Returns the actions and names that a request needs, given its arguments. If it is None, a
    check of the arguments denies every scoped token.
    """
    any_name: bool = False
    """True if a scoped token may have `action` on any name, instead of on the name in the path."""
    admin: bool = False
    """True if the operation requires an admin token when authentication is enabled."""

    def for_path(self) -> Requirements | None:
        """Return the requirements of an HTTP request, as a function of its path parameters."""
        action = self.action
        if action is None or self.any_name:
            return self.requirements

        def requirements(path: Mapping[str, str]) -> Iterable[Requirement]:
            name = path.get("name", path.get("key"))
            return (Requirement(action, name or "", partial=name is None),)

        return requirements


ANY_TOKEN: Final = Permission(requirements=lambda args: ())
"""For a route that exposes no names, or that authorizes its requests one by one, like a stream."""
ADMIN_ONLY: Final = Permission(admin=True)
"""For a route that needs an admin token without a scope."""


def on_name(action: str, field: str) -> Permission:
    """Require `action` on the name in the argument `field`."""
    return Permission(action, lambda args: (Requirement(action, getattr(args, field)),))


def on_names(action: str, field: str) -> Permission:
    """Require `action` on every name in the argument `field`."""
    return Permission(
        action, lambda args: [Requirement(action, name) for name in getattr(args, field)]
    )


def on_any_name(action: str) -> Permission:
    """Require `action` on at least one name, whichever name the request has."""
    return Permission(action, lambda args: (Requirement(action, partial=True),), any_name=True)


def on_prefix(action: str) -> Permission:
    """Require `action` on at least one name that starts with the argument `prefix` of a listing."""
    return Permission(action, lambda args: (Requirement(action, args.prefix, partial=True),))

"""Connects to the new broker, and refuses options with which its workers would miss the tasks."""

from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import kombu
from kombu.transport.redis import PRIORITY_STEPS

from dss.base.errors import Forbidden, Invalid
from dss.celery.settings import DRIVER
from dss.celery.transfer.redis_broker import RedisBroker
from dss.celery.transfer.workers import Workers
from dss.client.queues.queue import requests_of

_REDIS_SCHEMES: Final = ("redis", "rediss", "redis+socket", "sentinel")
_PREFIX: Final = "global_keyprefix"
_GIVE_OPTIONS: Final = "Give its workers' broker_transport_options to --to-options, as in"


@dataclass(frozen=True)
class Target:
    """The URL of the new broker, and the transport options that the user has given for it."""

    url: str = field(repr=False)
    options: dict[str, Any] = field(default_factory=dict, repr=False)

    def connection(self, old: Any) -> Any:
        """Return a `kombu.Connection` with those of the old one's options that apply."""
        scheme = self.url.partition("://")[0]
        old_driver = old.transport.driver_type
        if scheme not in {"redis": (DRIVER,), DRIVER: _REDIS_SCHEMES}.get(old_driver, ()):
            raise Invalid(
                f"tasks move between Redis and DSS, and the application's broker is {old_driver}. "
                "Use the old settings, and give --to the new broker's URL"
            )
        options = dict(old.transport_options)
        if scheme == DRIVER:  # Redis's options would only cause warnings.
            options = {name: options[name] for name in options.keys() & {_PREFIX}}
        options |= self.options
        if scheme == "sentinel" and not options.get("master_name"):
            raise Invalid(
                f"""Sentinel needs a master's name. {_GIVE_OPTIONS} '{{"master_name": "main"}}'"""
            )
        with suppress(TypeError, ValueError):  # The error would quote a part of the URL.
            return kombu.Connection(self.url, transport_options=options)
        raise Invalid("--to is not a valid URL. Percent-encode special characters in its password")

    def check_redis(self, new: RedisBroker) -> None:
        """Raise Invalid if the bindings in Redis show that its workers read other lists."""
        # Bindings can outlast a change of `sep`. If they show two, the user must choose.
        if new.has_other_separator and not (new.bound_queues and "sep" in self.options):
            raise Invalid(
                "nothing has moved, because the queues in Redis have another `sep`. "
                f"""{_GIVE_OPTIONS} '{{"sep": ":", "priority_steps": [0, 3, 6, 9]}}'"""
            )
        if new.other_prefixes and not new.bound_queues and _PREFIX not in self.options:
            raise _other_prefix(new.prefix, min(new.other_prefixes))

    def check_dss(self, channel: Any) -> None:
        """Raise Invalid if the namespace is in use, but not with Redis's `global_keyprefix`."""
        connection = channel.connection
        prefix = connection.client.transport_options.get(_PREFIX)
        if not prefix or _PREFIX in self.options:
            return
        namespace = connection._prefix.removesuffix(prefix)
        call = requests_of(connection.queues["celery"]).call
        with suppress(Forbidden):  # The token may cover only the prefix.
            page = channel._run(call, "queue.list", {"prefix": namespace})
            names = [item["name"].removeprefix(namespace) for item in page["items"]]
            if "celery" in names and not any(name.startswith(prefix) for name in names):
                raise _other_prefix(prefix, "")


def _other_prefix(assumed: str, found: str) -> Invalid:
    return Invalid(
        f"nothing has moved, because the new broker has queues with the {_PREFIX} {found!r}, and "
        f"""none with {assumed!r}. {_GIVE_OPTIONS} '{{"{_PREFIX}": "shop:"}}'"""
    )


def adopt_priority_steps(new: RedisBroker, workers: Workers) -> None:
    """Use only the priority lists that each responding worker reads."""
    options = workers.transport_options()
    steps = [set(each.get("priority_steps") or PRIORITY_STEPS) for each in options]
    if steps and (common := set.intersection(*steps)):
        new.channel.priority_steps = sorted(common)

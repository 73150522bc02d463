"""The kombu transport for `dss://` URLs."""

from importlib import metadata
from typing import Any
from urllib.parse import quote

from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import ChannelError
from kombu.transport import base

from dss.base.errors import DssError, Invalid
from dss.celery import at_exit, full_queues, ignored_options, settings_repr, starts, worker
from dss.celery.channel import EXCHANGE_TYPES, Channel
from dss.celery.connection import Connection
from dss.celery.outages import wait_out
from dss.celery.settings import DRIVER, OUTAGE, broker_cluster, without_login
from dss.client.queues.settings import check_queue_settings

# kombu creates the transport only during the first publish, which would be too late for that one.
full_queues.install()


class Transport(base.Transport):  # type: ignore[misc]
    """Celery's broker on DSS queues. Importing `dss.celery` registers it for `dss://` URLs.

    It reads these `broker_transport_options`:

    * `lease`: seconds until a crashed or stalled worker loses its tasks (default 15).
    * `revoke_expires`: seconds for which a revocation is stored (default 366 days).
    * `global_keyprefix`: a prefix for names, after the URL's namespace.
    * `queue_settings`: maps Celery's queue names to arguments of `Queue.create`, such as limits.
    """

    driver_type = driver_name = DRIVER
    implements = base.Transport.implements.extend(asynchronous=True, exchange_type=EXCHANGE_TYPES)
    connection_errors = recoverable_connection_errors = (*base.Transport.connection_errors, *OUTAGE)
    channel_errors = (ChannelError, DssError)
    recoverable_channel_errors = ()

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        settings_repr.install()
        worker.install()
        starts.install()
        self._cluster = broker_cluster(client)
        if "queue_settings" in client.transport_options:
            try:
                settings = check_queue_settings(client.transport_options["queue_settings"])
            except Invalid as error:
                raise ImproperlyConfigured(error.message) from None
            # `inspect stats` sends these options as JSON, which cannot hold a `Rate`.
            client.transport_options = {**client.transport_options, "queue_settings": settings}
        # The DSS client uses all URLs at once. kombu would switch between them after an error, and
        # lose `broker_password` in doing so.
        client.cycle = None
        # Celery hides the password in its reports. The list of URLs must not repeat it.
        client.password = self._cluster.token
        client.alt = [without_login(url) for url in client.alt]
        # On an instance, this flag only selects `as_uri`. kombu still parses the URL.
        self.can_parse_url = True

    def as_uri(self, uri: str | None, include_password: bool = False, mask: str = "**") -> str:
        """Return the broker's first URL for logs. kombu would invent a host and a password."""
        token, endpoints = self._cluster.token, self._cluster.endpoints
        login = f":{quote(token, safe='') if include_password else mask}@" if token else ""
        address = endpoints[0].partition("://")[2] if endpoints else ""
        path = (self.client.virtual_host or "").strip("/")
        return f"{DRIVER}://{login}{address}{'/' if path else ''}{path}"

    def driver_version(self) -> str:
        """Return the version of DSS."""
        return metadata.version("dss-sync")

    def establish_connection(self) -> Connection:
        """Return a new connection, once a queue node has responded."""
        ignored_options.check("broker_transport_options", self.client.transport_options)
        return wait_out(Connection, self.client, self._cluster)

    def verify_connection(self, connection: Connection) -> bool:
        """Return True if this process can use the connection."""
        return connection.is_open

    def close_connection(self, connection: Connection) -> None:
        """Close the connection and its channels."""
        was_open = connection.is_open
        connection.close()
        if was_open and connection.inbox.at_most_once:
            at_exit.settle_tasks(connection)

    def create_channel(self, connection: Connection) -> Channel:
        """Return a new channel."""
        return Channel(connection)

    def close_channel(self, channel: Channel) -> None:
        """Close the channel."""
        channel.close()

    def drain_events(self, connection: Connection, timeout: float | None = None) -> None:
        """Wait for messages, and pass them to their consumers."""
        connection.drain_events(timeout)

    def register_with_event_loop(self, connection: Connection, loop: Any) -> None:
        """Have the worker's event loop deliver the connection's messages."""
        connection.register(loop)

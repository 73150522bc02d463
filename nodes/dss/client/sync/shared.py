"""Shares blocking clients among the storages and backends of other libraries.

Those objects have no `close`, and an application factory may create any number of them. A client
for each would leave a thread and its connections behind.
"""

import json
import os
from hashlib import sha256
from typing import Any, Final
from weakref import WeakValueDictionary

from dss.base.redaction import scrubbed
from dss.client import sync

_VARIABLES: Final = ("DSS_CA_FILE", "DSS_CA_PEM", "DSS_ENDPOINTS", "DSS_TOKEN")
"""The environment variables that supply the defaults of `connect`."""
_clients: Final[WeakValueDictionary[bytes, sync.Client]] = WeakValueDictionary()


@scrubbed
def shared_client(**options: Any) -> sync.Client:
    """Return the client for these arguments of `connect`. It closes once nothing refers to it."""
    settings = sorted(options.items()), [os.environ.get(name) for name in _VARIABLES]
    key = sha256(json.dumps(settings, default=str).encode()).digest()
    client = _clients.get(key)
    if client is None or client._loop._closed:
        # Two threads may both get here. The spare client works, and closes with its user.
        client = _clients[key] = sync.connect(**options)
    return client

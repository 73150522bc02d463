"""Reads the records that the sites and workers of 0.4.0 store in the cache.

A record has two possible keys. The *shared key* has only the result id. The *queue key* also has
the queue's name, and is used by a process whose token does not allow the shared key.
"""

from collections.abc import Iterable

from dss.base.errors import Forbidden
from dss.base.names import fitting_key
from dss.base.task_formats import DJANGO_PREFIX
from dss.client.client import Client
from dss.django_tasks.records import Record


async def cached_record(client: Client, result_id: str, queues: Iterable[str]) -> Record | None:
    """Return the record with this id, which belongs to one of `queues`, or None.

    Raises:
        Forbidden: the token allows none of the record's possible keys.
    """

    async def read(key: str) -> Record | None:
        entry = await client.cache.entry(key, type=Record)
        return None if entry is None else entry.value

    shared = DJANGO_PREFIX + result_id
    keys = [*[_queue_key(queue, result_id) for queue in queues], shared]
    denials = []
    for key in keys:
        try:
            record = await read(key)
        except Forbidden as error:
            denials.append(error)
            continue
        if record is not None:
            # A worker with a narrower token than the site's continues under the queue key.
            if key == shared and not record.worker_ids:
                return await read(_queue_key(record.queue, result_id)) or record
            return record
    if len(denials) == len(keys):
        raise denials[0]
    return None


def _queue_key(queue: str, result_id: str) -> str:
    return fitting_key(f"{DJANGO_PREFIX}{queue}/{result_id}")

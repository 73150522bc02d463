"""A stand-in for the SDK's `QueueRequests`, which records requests and fails them on demand."""

import asyncio
from collections import defaultdict
from functools import partialmethod
from unittest.mock import Mock

from dss.client.queues import leases
from dss.client.queues.batches import Result
from dss.client.queues.messages import Message
from dss.client.transport.installation import Installation


def message(receipt, **fields):
    defaults = dict.fromkeys(Message.__struct_fields__) | {"tries": 1, "deliveries": 1, "token": 1}
    return Message(**defaults | {"id": f"id-{receipt}", "receipt": receipt, "headers": {}} | fields)


class ScriptedQueue:
    """Responds to each request after `delay_s`.

    Attributes:
        ready: the messages for the next receive.
        errors: maps (operation, receipt) to the errors of its next requests.
        requests: maps each operation to the receipts of each of its requests.
        options: maps each operation to the options of its last request.
    """

    def __init__(self, name="jobs"):
        self.name, self.ready, self.delay_s = name, [], 0
        self.installation, self._requests = Installation(), self
        self.channel, self.stream, self.heartbeats = Mock(), Mock(), []
        # As with real methods, two lookups of one name must give equal objects.
        self.ack, self.nack, self.reject = self.ack, self.nack, self.reject
        self.errors, self.requests, self.options = {}, defaultdict(list), {}

    async def receive(self, args, wait, visibility):
        sent_s = leases.clock_s()
        messages = await self._take("provisional" if "provisional" in args else "receive", args)
        self.leased_after_s = sent_s
        return messages

    async def call(self, op, args):
        self.heartbeats.append(args)
        return {"interrupt": [], "now_ms": 0}

    async def _take(self, op, options):
        await self.settle(op, [""], **options)
        messages, self.ready = self.ready, []
        return messages

    async def settle(self, op, items, check=True, **options):
        receipts = [getattr(item, "receipt", item) for item in items]
        self.requests[op].append(sorted(receipts))
        self.options[op] = options
        await asyncio.sleep(self.delay_s)
        errors = [(self.errors.get((op, receipt)) or [None]).pop(0) for receipt in receipts]
        if check and any(errors):
            raise next(filter(None, errors))
        return list(map(Result, items, errors, strict=False))

    async def _request(self, op, *items, **options):
        return await self.settle(op, items, **options)

    ack = partialmethod(_request, "ack")
    nack = partialmethod(_request, "nack")
    reject = partialmethod(_request, "reject")
    extend = partialmethod(_request, "extend")

    async def release(self, *items, **options):
        op = "interrupt" if options.get("interrupted") else "release"
        return await self.settle(op, items, **options)

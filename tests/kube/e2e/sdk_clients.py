"""A workload that runs in a pod and uses locks, a queue and the cache until its stdin closes.

It then prints one line of JSON: the longest outage of each service, the errors, and the number of
lost messages.
"""

import asyncio
import json
import secrets
import sys
import time

from dss.client import DssError, connect


async def main():
    name = secrets.token_hex(4)
    gaps, failures, unseen, tokens = {}, [], set(), [0]
    end = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    async with connect() as client, client.lock(f"{name}/kept", ttl=60):
        jobs = client.queue(name)
        await jobs.create(visibility=30)

        async def lock(number):
            async with client.lock(f"{name}/{number % 8}", ttl=60, wait=30) as held:
                assert held.token > tokens[0]
                tokens[0] = held.token

        async def work(wait):
            if messages := await jobs.receive(100, wait=wait):
                unseen.difference_update(message.body for message in messages)
                await jobs.ack(*messages)

        async def queue(number):
            await jobs.send(number, key=str(number))
            unseen.add(number)
            await work(0)

        async def cache(number):
            await client.cache.set(f"{name}/{number % 16}", number)
            assert await client.cache.get(f"{name}/{number % 16}") in (number, None)

        async def repeat(act):
            role, number, last = act.__name__, 0, time.monotonic()
            while not end.done():
                number += 1
                try:
                    await act(number)
                except DssError as error:
                    failures.append(f"{role}: {time.strftime('%X')} {error!r}"[:400])
                else:
                    gaps[role] = max(gaps.get(role, 0), round(time.monotonic() - last, 1))
                    last = time.monotonic()
                await asyncio.sleep(0.1)

        print("working", flush=True)
        await asyncio.gather(*map(repeat, (lock, queue, cache)))
        for _ in range(90):
            if unseen:
                await work(1)
    print(json.dumps({"gaps": gaps, "failures": failures, "lost": len(unseen)}, sort_keys=True))


if __name__ == "__main__":
    asyncio.run(main())

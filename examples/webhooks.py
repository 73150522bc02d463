"""A worker that delivers webhooks, with retries and dead letters.

A failed delivery is retried with exponential backoff. After the last attempt the message becomes a
dead letter, which can be listed and sent again once the receiver is fixed.
"""

import argparse
import asyncio
import json
import os
from typing import Any

import aiohttp

from dss.client import Worker, connect

QUEUE = os.environ.get("WEBHOOK_QUEUE", "webhooks")
BACKOFF_S = float(os.environ.get("WEBHOOK_BACKOFF_S", "1"))

worker = Worker(queue=QUEUE, concurrency=16)


@worker.task("deliver", retries=2, pause=BACKOFF_S, timeout=10)
async def deliver(url: str, event: dict[str, Any]) -> None:
    """POST the event to the URL. Any exception, including an error status, fails the attempt."""
    # Delivery is at least once. The task id is the same in every attempt, so the receiver can
    # use it to ignore duplicates.
    headers = {"Idempotency-Key": worker.task_id}
    async with (
        aiohttp.ClientSession(raise_for_status=True) as session,
        session.post(url, json=event, headers=headers) as response,
    ):
        print(f"delivered {worker.task_id} to {url}: {response.status}", flush=True)


async def run_command(args: argparse.Namespace) -> None:
    async with connect() as client:
        worker.client = client
        queue = client.queue(QUEUE)
        if args.command == "send":
            print("sent", await deliver.send(args.url, args.event))
        elif args.command == "dead":
            async for letter in queue.dead_letters():
                print(letter.task_id, letter.reason)
        else:
            print("sent again:", await queue.redrive())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("work", help="deliver webhooks until Ctrl-C")
    send = commands.add_parser("send", help="enqueue a webhook")
    send.add_argument("url")
    send.add_argument("event", type=json.loads, help="a JSON object")
    commands.add_parser("dead", help="list the dead letters")
    commands.add_parser("redrive", help="enqueue the dead letters again")
    args = parser.parse_args()
    if args.command == "work":
        worker.main()
    else:
        asyncio.run(run_command(args))


if __name__ == "__main__":
    main()

"""A worker that takes its endpoints, token and CA from a DSSUser's Secret.

`python mailer.py COUNT` sends it tasks.
"""

import sys
import time

from dss.client import sync

worker = sync.Worker(sync.connect(), queue="mail/outgoing")


@worker.task("deliver")
def deliver(number: int) -> None:
    print(f"delivered mail {number}", flush=True)


@worker.task("newsletter", retries=0)
def newsletter(seconds: int) -> None:
    """Take a long time, as a task that a rollout meets."""
    print(f"began a newsletter of {seconds} s", flush=True)
    time.sleep(seconds)
    print(f"finished a newsletter of {seconds} s", flush=True)


if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        deliver.send(number)

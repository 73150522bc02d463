"""A worker that takes its endpoints, token and CA from a DSSUser's Secret.

`python mailer.py COUNT` sends it tasks.
"""

import sys

from dss.client import sync

worker = sync.Worker(sync.connect(), queue="mail/outgoing")


@worker.task("deliver")
def deliver(number: int) -> None:
    print(f"delivered mail {number}", flush=True)


if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        deliver.send(number)

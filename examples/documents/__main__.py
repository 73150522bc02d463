"""Submits or schedules a document. `dss task` follows, approves and cancels its run."""

import argparse

from examples.documents.files import Document
from examples.documents.pipeline import submit, subscribe

parser = argparse.ArgumentParser(prog="python -m examples.documents", description=__doc__)
parser.add_argument("tenant")
parser.add_argument("name", help="a file in documents/TENANT")
parser.add_argument("--cron", help="ingest the document on this schedule, instead of now")
args = parser.parse_args()

if args.cron:
    subscribe(Document(args.tenant, args.name), args.cron)
else:
    print(submit(Document(args.tenant, args.name)))

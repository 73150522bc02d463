"""`dss move-tasks`: moves the waiting Celery tasks to another broker."""

from __future__ import annotations

import argparse
from collections import Counter

from dss.base.errors import EXIT_FAILED, EXIT_UNREACHABLE, Invalid
from dss.cli.common.http import CliError
from dss.cli.common.output import Output


def move_tasks(args: argparse.Namespace) -> int:
    try:
        from celery.app.utils import find_app
        from celery.exceptions import ImproperlyConfigured
        from kombu.exceptions import KombuError
        from redis import RedisError

        from dss.celery import transfer

        app = find_app(args.app)
    except (AttributeError, ImportError) as error:
        raise Invalid(
            f"cannot load {args.app!r}: {error}. Run this command where `celery -A` works"
        ) from None
    queues = {name.strip() for name in args.queues.split(",")} if args.queues else None
    try:
        counts = Counter(transfer.move(app, args.to, queues))
    except ImproperlyConfigured as error:
        raise Invalid(str(error)) from None
    except (KombuError, RedisError) as error:
        message = f"a broker failed, and no task is lost. Run the command again. Cause: {error}"
        raise CliError(message, EXIT_UNREACHABLE) from None
    rows = sorted((queue, count, outcome) for (queue, outcome), count in counts.items())
    data = [dict(zip(("queue", "tasks", "outcome"), row, strict=True)) for row in rows]
    empty = f"no task is waiting in {args.queues or 'any queue'}"
    Output(args.json).table(data, ("QUEUE", "TASKS", "OUTCOME"), rows, empty)
    is_drained = all(outcome in (transfer.MOVED, transfer.REVOKED) for _, outcome in counts)
    return 0 if is_drained else EXIT_FAILED

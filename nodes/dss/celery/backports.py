"""Applies three fixes of Celery 5.7 to Celery 5.6, which has no hook for them.

The fixes affect only DSS's URLs and messages. In addition, the repr of Celery's settings hides
DSS's tokens in both versions.
"""

from collections.abc import Mapping
from functools import cache
from typing import Any

import celery
import kombu
from billiard.einfo import ExceptionWithTraceback
from celery.app import utils
from celery.exceptions import Reject
from celery.worker.consumer import Consumer
from celery.worker.request import Request

from dss.base.redaction import conceal
from dss.celery.channel import Channel, Message
from dss.celery.settings import DRIVER, mask_tokens


@cache
def install() -> None:
    """Install the fixes that this version of Celery needs, once per process."""
    _mask_tokens_in_settings_repr()
    if celery.VERSION < (5, 7):
        _mask_tokens_in_reports()
        _acknowledge_immediately()
        _fail_rejected_tasks()


def _fail_rejected_tasks() -> None:
    """Fail a task that raises `Reject` without `requeue`. Celery leaves it PENDING."""
    handle = Request.on_failure

    def on_failure(request: Any, exc_info: Any, *args: Any, **options: Any) -> Any:
        error = exc_info.exception
        error = error.exc if isinstance(error, ExceptionWithTraceback) else error
        if isinstance(request.message, Message) and isinstance(error, Reject) and not error.requeue:
            request.task.backend.mark_as_failure(
                request.id, error, request=request._context, store_result=request.store_errors
            )
        return handle(request, exc_info, *args, **options)

    Request.on_failure = on_failure


def _is_dss(value: object) -> bool:
    return isinstance(value, str) and value.startswith(f"{DRIVER}://")


def _mask_tokens_in_settings_repr() -> None:
    """Keep tokens out of the report of a failed `send_task`, whose frame holds all settings."""
    original = utils.Settings.__repr__

    def masked(conf: Any) -> str:
        text: str = original(conf)
        if f"{DRIVER}://" not in text:
            return text
        # The other maps wrap objects such as Django's settings, and show none of their values.
        maps = (conceal(each) if isinstance(each, dict) else each for each in conf.maps)
        return f"{type(conf).__name__}({', '.join(map(repr, maps))})"

    utils.Settings.__repr__ = masked


def _mask_tokens_in_reports() -> None:
    """Keep tokens out of `inspect conf` and `report`.

    Celery parses a `result_backend` with several nodes as one URL, which fails or masks only the
    first token. It does not mask `broker_read_url` and `broker_write_url` at all.
    """
    sanitize_url, filter_settings = utils.maybe_sanitize_url, utils.filter_hidden_settings

    def maybe_sanitize_url(url: Any, mask: str = "**") -> Any:
        return mask_tokens(url) if _is_dss(url) else sanitize_url(url, mask)

    def filter_hidden_settings(conf: Mapping[Any, Any]) -> dict[Any, Any]:
        settings = filter_settings(conf).items()
        return {key: mask_tokens(value) if _is_dss(value) else value for key, value in settings}

    utils.maybe_sanitize_url = maybe_sanitize_url
    utils.filter_hidden_settings = filter_hidden_settings


def _acknowledge_immediately() -> None:
    """Have a worker without an event loop, such as gevent's, settle messages without a delay.

    Celery defers that until `drain_events` returns, which takes two seconds if the prefetch window
    is full. At shutdown, it can drop the acknowledgements, so that finished tasks run again.
    """
    defer = Consumer.call_soon

    def call_soon(consumer: Any, callback: Any, *args: Any, **options: Any) -> Any:
        owner = getattr(callback, "__self__", None)
        settles = isinstance(owner, kombu.Message) and isinstance(owner.channel, Channel)
        if consumer.hub or not settles:
            return defer(consumer, callback, *args, **options)
        return callback(*args, **options)

    Consumer.call_soon = call_soon

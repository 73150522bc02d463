"""Hides DSS's tokens in the repr of Celery's settings."""

from functools import cache
from typing import Any

from celery.app import utils

from dss.base.redaction import conceal
from dss.celery.settings import DRIVER


@cache
def install() -> None:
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

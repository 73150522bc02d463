"""Annotations apply to any callable, and a call that the callable accepts is a valid task."""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial, wraps

import pytest

from dss.client import Invalid, Worker
from dss.client.json_text import json_text

DAY = date(2030, 1, 2)


def call_as_task(function, *args, **kwargs):
    """Send a call as JSON, and return what the function returns in a worker."""
    task = Worker().task("work")(function)
    body = json.loads(json_text(task.body(args, kwargs)))
    args, kwargs = task.arguments(body["args"], body.get("kwargs", {}), body.get("dss_hints"))
    return function(*args, **kwargs)


def close_books(database: str, day: date):
    return day


class Accountant:
    def __call__(self, day: date):
        return day

    def close(self, day: date):
        return day


class Session: ...


@dataclass
class Period:
    end: date


def with_keyword(function):
    @wraps(function)
    def call(*args, dry_run=False, **kwargs):
        return function(*args, session=Session(), **kwargs)

    return call


def with_first(function):
    return wraps(function)(lambda *args, **kwargs: function("main", *args, **kwargs))


@with_keyword
def archive(day: date, session: Session):
    return day


@pytest.mark.parametrize(
    "function",
    [
        partial(close_books, "main"),
        partial(partial(Accountant.close), None),
        Accountant(),
        Accountant().close,
        archive,
    ],
)
def test_any_callable__gets_its_annotated_types(function):
    assert call_as_task(function, DAY) == call_as_task(function, day=DAY) == DAY


def test_decorator_with_its_own_keyword__accepts_only_that_one():
    assert call_as_task(archive, DAY, dry_run=True) == DAY
    with pytest.raises(Invalid, match="unexpected keyword argument 'dryrun'"):
        call_as_task(archive, DAY, dryrun=True)


def test_decorator_supplies_the_first_argument__no_annotation_is_misapplied():
    shifted = with_first(close_books)
    assert call_as_task(shifted, day=DAY) == DAY
    assert call_as_task(shifted, 7) == 7
    with pytest.raises(Invalid, match=r"is a date.*Pass it by keyword"):
        call_as_task(shifted, DAY)


def test_unusable_annotation__accepts_only_json():
    def work(payload: Unknown, user: Session = None, day: date = None):  # noqa: F821, RUF013
        return payload, user, day

    assert call_as_task(work, {"a": [1]}, 7, None) == ({"a": [1]}, 7, None)
    assert call_as_task(work, None, day=DAY) == (None, None, DAY)
    with pytest.raises(Invalid, match=r"'Unknown' is not defined.*top level of the module"):
        call_as_task(work, Period(DAY))
    with pytest.raises(Invalid, match=r"argument 'user': JSON cannot be converted to.*Session"):
        call_as_task(work, None, Session())


def test_convert_false__keeps_plain_json():
    task = Worker().task("work", convert=False)(close_books)
    body = json.loads(json_text(task.body((Period(DAY), DAY), {})))
    assert task.arguments(body["args"], {})[0] == [{"end": "2030-01-02"}, "2030-01-02"]


def test_call_that_also_fits_without_the_supplied_argument__is_not_misconverted():
    @with_first
    def pay(session, amount: Decimal, reference: str = ""):
        return amount, reference

    assert call_as_task(pay, 5, "007") == (5, "007")
    assert call_as_task(pay, amount=5) == (Decimal(5), "")

    @with_keyword
    def refund(amount: Decimal, session):
        return amount

    assert (
        repr(call_as_task(refund, "1.5"))
        == repr(call_as_task(refund, Decimal("1.5")))
        == "Decimal('1.5')"
    )

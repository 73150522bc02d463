"""Parts of a value that would not arrive: state outside the fields, unknown fields, and text."""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import date
from functools import cached_property
from typing import Any, NamedTuple, TypedDict

import msgspec
import pytest
from pydantic import AliasPath, BaseModel, ConfigDict, Field, RootModel, create_model
from typed_round_trips import task_for

from dss.client import Invalid
from dss.client.cache.values import stored, value_of
from dss.client.json_text import json_text
from dss.client.typed_values.codec import Lossy, _warn
from dss.client.typed_values.conversion import check_type


class Relationship:
    """Keeps its loaded value in the instance's `__dict__`, as an ORM's descriptor does."""

    def __get__(self, row: Any, owner: type) -> Any:
        return self if row is None else pytest.fail("the database was queried")

    def __set__(self, row: Any, value: Any) -> None: ...


class Bill(BaseModel):
    number: int = 1

    @cached_property
    def title(self) -> str:
        return f"Bill {self.number}"


Bill.lines = Relationship()


class BillWithLines(BaseModel):
    number: int
    lines: list[int] = []


class Patch(BaseModel):
    note: str | None = None


class Wider(BaseModel):
    note: str | None = None
    iban: str | None = None


class Aliased(BaseModel):
    note: str = Field("", alias="Note")
    city: str = Field("", validation_alias=AliasPath("address", "city"))


class Renamed(msgspec.Struct, rename="camel", tag=True):
    first_name: str


@dataclass
class Blob:
    body: bytes = b""


class Dated(TypedDict):
    day: date


class Span(NamedTuple):
    start: date


@pytest.fixture(autouse=True)
def forget_warnings() -> None:
    _warn.cache_clear()


def bill(**state: Any) -> Bill:
    row = Bill()
    vars(row).update(state, _sa_instance_state=object())
    return row


def sent(annotation: Any, value: Any) -> dict[str, Any]:
    return json.loads(json_text(task_for(annotation).body((value,), {})))


def delivered(annotation: Any, body: dict[str, Any]) -> Any:
    return task_for(annotation).arguments(body["args"], {}, body.get("dss_hints"))[0][0]


def holder(annotation: Any) -> Any:
    return create_model("Holder", part=(annotation, ...))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Bill, bill(lines=[500])),
        (Bill, bill(lines=Bill())),
        (list[Bill], [bill(), bill(lines=[500])]),
        (tuple[Bill, bytes], (bill(lines=[500]), b"a")),
        (Nested := holder(Bill), Nested(part=bill(lines=[500]))),
        (Nested, {"part": bill(lines=[500])}),
        (BillWithLines, bill(lines=[500])),
    ],
)
def test_loaded_relationship__is_neither_sent_nor_cached(annotation: Any, value: Any) -> None:
    with pytest.raises(Invalid, match=r"\.lines` is not a field"):
        sent(annotation, value)
    with pytest.raises(Lossy, match=r"\.lines` is not a field"):
        stored(value, annotation)


@pytest.mark.parametrize("state", [{}, {"lines": []}, {"lines": None}, {"title": "Bill 1"}])
def test_state_that_is_unloaded_empty_or_computed__is_accepted(state: Any, caplog) -> None:
    assert delivered(Bill, sent(Bill, bill(**state))).title == "Bill 1"
    assert not caplog.records


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Patch, Wider(iban="DE02")),
        (Patch, {"iban": "DE02"}),
        (list[Patch], [{}, {"iban": "DE02"}]),
        (holder(dict[int, Patch]), {"part": {1: {"iban": "DE02"}}}),
        (RootModel[list[Patch]], [{"iban": "DE02"}]),
        (Blob, {"iban": "DE02"}),
        (Dated, {"day": date.min, "iban": "DE02"}),
    ],
)
def test_key_without_a_field__the_sender_warns_once(annotation: Any, value: Any, caplog) -> None:
    for _ in range(2):
        sent(annotation, value)
    (message,) = caplog.messages
    assert "has no field 'iban'" in message
    assert "DE02" not in message


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Patch, Wider(note="a")),
        (list[Patch], [Wider(), Wider(), Wider()]),
        (Aliased, {"Note": "a", "address": {"city": "Ulm"}}),
        (Renamed, Renamed("Ann")),
        (create_model("Open", __config__=ConfigDict(extra="allow")), {"a": 1}),
        (Blob, Blob(b"ping")),
        (holder(bytes), {"part": "ping"}),
    ],
)
def test_nothing_is_lost__nothing_is_logged(annotation: Any, value: Any, caplog) -> None:
    delivered(annotation, sent(annotation, value))
    assert not caplog.records


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (bytes, "dGVh", b"tea"),
        (list[bytes], ["dGVh"], [b"tea"]),
        (Blob, {"body": "dGVh"}, Blob(b"tea")),
    ],
)
def test_text_for_bytes__is_base64_with_one_warning(
    annotation: Any, value: Any, expected: Any, caplog
) -> None:
    for _ in range(2):
        assert delivered(annotation, sent(annotation, value)) == expected
    (message,) = caplog.messages
    assert "decoded as Base64" in message


@pytest.mark.parametrize("value", [Wider(iban="DE02"), Wider(note="a", iban="DE02")])
def test_worker_lacks_a_set_field__it_warns_once(value: Wider, caplog) -> None:
    body = sent(list[Wider], [Wider(), value])
    for _ in range(2):
        assert delivered(list[Patch], body)[1].note == value.note
    (message,) = caplog.messages
    assert "task 'work', argument 'value': Patch has no field 'iban'" in message


def test_worker_lacks_a_field_and_forbids_extra_ones__the_arguments_are_wrong() -> None:
    closed = create_model("Patch", __config__=ConfigDict(extra="forbid"), note=(str | None, None))
    with pytest.raises(Invalid, match=r"\$\.iban"):
        delivered(closed, sent(Wider, Wider(iban="DE02")))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Counter[str], Counter("aab")),
        (Counter[int] | None, Counter([1])),
        (Counter, Counter("aab")),
        (defaultdict[str, list[date]], defaultdict(list, a=[date.min])),
        (OrderedDict[str, int], OrderedDict(b=1, a=2)),
        (deque[int], deque([1])),
        (frozenset[int], frozenset([1])),
        (Span, Span(date.min)),
        (Dated, {"day": date.min}),
        (dict[str, object], {"a": [1]}),
    ],
)
def test_standard_container__arrives_unchanged(annotation: Any, value: Any, caplog) -> None:
    check_type(annotation)
    assert repr(delivered(annotation, sent(annotation, value))) == repr(value)
    assert repr(value_of(*stored(value, annotation), annotation)) == repr(value)
    assert not caplog.records


@pytest.mark.parametrize(
    ("annotation", "value", "setting"),
    [
        (defaultdict[str, int], defaultdict(lambda: 5, a=1), "default_factory"),
        (deque[int], deque([1], maxlen=3), "maxlen"),
    ],
)
def test_setting_of_a_container__is_lost_with_a_warning(
    annotation: Any, value: Any, setting: str, caplog
) -> None:
    assert delivered(annotation, sent(annotation, value)) == value
    (message,) = caplog.messages
    assert setting in message

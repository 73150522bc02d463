"""Parts of a value that would not arrive: state outside the fields, unknown fields, and text."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass
from datetime import date
from functools import cached_property
from typing import Any, NamedTuple, TypedDict

import msgspec
import pytest
import typing_extensions
from pydantic import AliasPath, BaseModel, ConfigDict, Field, RootModel, create_model
from typed_round_trips import delivered, sent

from dss.client import Invalid
from dss.client.cache.values import stored, value_of
from dss.client.typed_values.comparison import Altered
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


def bill(**state: Any) -> Bill:
    row = Bill()
    vars(row).update(state, _sa_instance_state=object())
    return row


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
    with pytest.raises(Altered, match=r"\.lines` is not a field"):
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
def test_key_without_a_field__is_refused(annotation: Any, value: Any) -> None:
    with pytest.raises(Invalid, match=r"has no field 'iban'.*convert=False") as raised:
        sent(annotation, value)
    assert "DE02" not in str(raised.value)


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
    ("annotation", "value"), [(bytes, "paid"), (list[bytes], ["paid"]), (Blob, {"body": "paid"})]
)
def test_text_for_bytes__is_refused(annotation: Any, value: Any) -> None:
    with pytest.raises(Invalid, match=r"pass text.encode\(\)"):
        sent(annotation, value)
    with pytest.raises(Altered, match=r"pass text.encode\(\)"):
        stored(value, annotation)


@pytest.mark.parametrize("value", [Wider(iban="DE02"), Wider(note="a", iban=None)])
def test_worker_lacks_a_set_field__the_arguments_are_wrong(value: Wider) -> None:
    body = sent(list[Wider], [Wider(), value])
    with pytest.raises(Invalid, match=r"argument 'value': `\$\[1\]`: Patch has no field 'iban'"):
        delivered(list[Patch], body)
    del body["dss_hints"]  # as another program sends it
    with pytest.raises(Invalid, match="Patch has no field 'iban'"):
        delivered(list[Patch], body)


def test_worker_lacks_a_set_field_and_ignores_extra_ones__the_task_runs() -> None:
    lenient = create_model("Patch", __config__=ConfigDict(extra="ignore"), note=(str | None, None))
    assert delivered(lenient, sent(Wider, Wider(note="a", iban="DE02"))) == lenient(note="a")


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
def test_setting_of_a_container__is_refused(annotation: Any, value: Any, setting: str) -> None:
    with pytest.raises(Invalid, match=f"would lose its {setting}"):
        sent(annotation, value)


def test_private_attribute_with_a_value__is_refused() -> None:
    class Session(BaseModel):
        _connection: str = ""

    session = Session()
    assert delivered(Session, sent(Session, session)) == session
    session._connection = "open"
    with pytest.raises(Invalid, match=r"`\$._connection` is not a field"):
        sent(Session, session)


def test_typed_dict_with_extra_items__keeps_them() -> None:
    class Stock(typing_extensions.TypedDict, extra_items=date):
        shop: str

    stock = {"shop": "north", "apples": date.min}
    assert delivered(Stock, sent(Stock, stock)) == stock

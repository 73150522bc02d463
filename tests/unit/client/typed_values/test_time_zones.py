"""A `datetime` keeps its named time zone, so that calendar arithmetic gives the same result."""

from collections import Counter, deque
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from fractions import Fraction
from typing import Annotated, Any, NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import AfterValidator, AwareDatetime, BaseModel, ConfigDict, Field, RootModel
from typed_round_trips import delivered, received, result_of, sent, stored_result

from dss.client import Invalid
from dss.client.cache.values import stored, value_of

BERLIN = datetime(2030, 3, 30, 9, tzinfo=ZoneInfo("Europe/Berlin"))
"""The day before the clocks change."""
PARIS = BERLIN.replace(tzinfo=ZoneInfo("Europe/Paris"))
FIXED = BERLIN.replace(tzinfo=timezone(timedelta(hours=1)))
LONDON = BERLIN.replace(tzinfo=ZoneInfo("Europe/London"))
REPEATED = datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN.tzinfo)
SKIPPED = datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN.tzinfo)


class Meeting(BaseModel):
    model_config = ConfigDict(frozen=True, extra="allow")
    start: AwareDatetime
    end: datetime | None = None
    note: Any = None


@dataclass(frozen=True, slots=True)
class Slot:
    start: datetime
    end: datetime


class Shift(msgspec.Struct, frozen=True):
    start: datetime


class Pair(NamedTuple):
    first: datetime
    second: datetime


class Mixed(BaseModel):
    times: deque[datetime]
    counts: Counter[str]
    shares: set[Fraction]


class Row(TypedDict):
    at: datetime


def times_in(value):
    """Return the text, the zone's name and the position of each datetime."""
    if isinstance(value, datetime):
        return value.isoformat(), getattr(value.tzinfo, "key", None)
    if isinstance(value, set | frozenset):
        return frozenset(map(times_in, value))
    if isinstance(value, Slot | Shift):
        return tuple(times_in(getattr(value, name, None)) for name in ("start", "end"))
    if isinstance(value, list | tuple | deque | dict | BaseModel):
        return [times_in(part) for part in (value.items() if isinstance(value, dict) else value)]
    return value


VALUES = {
    "alone": (datetime, BERLIN),
    "union": (datetime | str, BERLIN),
    "constraint": (Annotated[datetime, Field(gt=datetime(2000, 1, 1, tzinfo=UTC))], BERLIN),
    "both folds": (list[datetime], [REPEATED, REPEATED.replace(fold=1)]),
    "skipped hour": (list[datetime], [SKIPPED, SKIPPED.replace(fold=1)]),
    "same offset": (list[datetime], [BERLIN, FIXED, PARIS, BERLIN.replace(tzinfo=None)]),
    "tuple": (tuple[int, datetime, datetime], (1, PARIS, BERLIN)),
    "named tuple": (Pair, Pair(PARIS, BERLIN)),
    "no offset": (datetime | str, LONDON),
    "other containers": (
        Mixed,
        Mixed(times=deque([PARIS, BERLIN]), counts={"a": -1}, shares={0.5}),
    ),
    "set": (frozenset[datetime], frozenset([BERLIN, PARIS + timedelta(hours=1), LONDON])),
    "keys and values": (dict[datetime, datetime], {BERLIN: PARIS, LONDON: FIXED}),
    "typed dict": (Row, {"at": BERLIN}),
    "model": (Meeting, Meeting(start=BERLIN, end=FIXED, note=[PARIS], extra=LONDON)),
    "root model": (RootModel[list[datetime]], RootModel[list[datetime]]([PARIS, BERLIN])),
    "dataclasses in a set": (set[Slot], {Slot(BERLIN, PARIS), Slot(LONDON, FIXED)}),
    "struct": (list[Shift], [Shift(BERLIN), Shift(FIXED)]),
}


@pytest.mark.parametrize(("annotation", "value"), VALUES.values(), ids=VALUES)
def test_argument_result_and_cached_value__keep_their_zones(annotation, value):
    copies = (
        received(annotation, value),
        result_of(annotation, stored_result(annotation, value)),
        value_of(*stored(value, annotation), annotation, is_load=True),
        value_of(*stored(value), annotation),
    )
    for copy in copies:
        assert type(copy) is type(value)
        assert times_in(copy) == times_in(value)


def test_next_day__has_the_same_local_time_after_the_clocks_change():
    assert (received(datetime, BERLIN) + timedelta(days=1)).astimezone(UTC).hour == 7


def test_models_of_one_shape__each_keep_their_own_zone():
    for start in (BERLIN, BERLIN, FIXED, PARIS, FIXED, BERLIN):
        assert times_in(received(Meeting, Meeting(start=start)).start) == times_in(start)


def test_result_that_is_narrowed_to_its_annotation__keeps_its_zone():
    @dataclass(frozen=True)
    class BookedSlot(Slot):
        guest: str

    copy = result_of(Slot, stored_result(Slot, BookedSlot(BERLIN, PARIS, "ann")))
    assert times_in(copy) == times_in(Slot(BERLIN, PARIS))


def test_dict_for_a_model__keeps_its_zone():
    assert received(Meeting, {"start": BERLIN}).start.tzinfo is BERLIN.tzinfo


@pytest.mark.parametrize("zone", [UTC, ZoneInfo("Europe/Dublin")])
@pytest.mark.parametrize("value", [BERLIN, LONDON])
def test_validator_that_chooses_a_zone__is_not_overruled(value, zone):
    annotation = Annotated[datetime, AfterValidator(lambda at: at.astimezone(zone))]
    assert received(annotation, value).tzinfo is zone


def test_times_of_one_zone__name_it_once():
    assert str(sent(list[datetime], [BERLIN] * 100)).count("Europe/Berlin") == 1


def test_stored_time__is_still_readable_as_text():
    assert value_of(*stored(BERLIN), str) == value_of(*stored(BERLIN)) == BERLIN.isoformat()


@pytest.mark.parametrize("name", ["Mars/Olympus", "../../etc/passwd"])
def test_zone_that_the_receiver_lacks__is_refused(name):
    body = sent(datetime, BERLIN)
    body["dss_hints"]["args.0"]["zones"] = {"name": name}
    with pytest.raises(Invalid, match="install the package tzdata"):
        delivered(datetime, body)

"""Particular types as arguments, results and cached values: restored, converted or refused."""

import json
import sys
import threading
import zlib
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import InitVar, dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import StrEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import (
    AfterValidator,
    AwareDatetime,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    EmailStr,
    Field,
    HttpUrl,
    PlainSerializer,
    PositiveInt,
    SecretStr,
    SerializeAsAny,
    StrictInt,
    create_model,
    field_serializer,
    model_serializer,
    model_validator,
)
from pydantic_core import core_schema
from typed_round_trips import fingerprint, received, result_of, stored_result, task_for

from dss.base.limits import VALUE_BYTES_MAX
from dss.client import Invalid, Worker, sync
from dss.client.cache.trailers import hints_in
from dss.client.cache.values import TypeMismatch, _warn, stored, value_of
from dss.client.json_text import json_text
from helpers.in_process.cache_client import run_with_cache_clients

T = TypeVar("T")
NOON = datetime(2030, 1, 2, 12, 0, 0, 5, UTC)


class Update(BaseModel):
    name: str | None = None
    email: str | None = None
    request: UUID = Field(default_factory=uuid4)


class Pet(BaseModel):
    model_config = ConfigDict(extra="forbid")

    name: str
    age: int = 0


class Dog(Pet):
    tricks: list[str] = []


class Puppy(Pet):
    """A subclass without further fields."""


AnyPet = SerializeAsAny[Pet]


class Home(BaseModel):
    pets: list[AnyPet]


class Shelter(BaseModel):
    pets: list[Pet]


class Twin(BaseModel):
    name: str
    age: int = 0


class Shape(BaseModel, ABC):
    @abstractmethod
    def area(self) -> float: ...


class Square(Shape):
    side: float

    def area(self) -> float:
        return self.side**2


class Page[T](BaseModel):
    items: list[T]


class Either(BaseModel):
    card: str | None = None
    iban: str | None = None

    @model_validator(mode="after")
    def one_is_set(self) -> Either:
        assert len(self.model_fields_set) == 1
        return self


class Rounded(BaseModel):
    at: datetime

    @field_serializer("at")
    def without_microseconds(self, at: datetime) -> str:
        return at.isoformat(timespec="seconds")


class Revealed(BaseModel):
    token: SecretStr

    @field_serializer("token", when_used="json")
    def reveal(self, token: SecretStr) -> str:
        return token.get_secret_value()


class Kennel(BaseModel):
    pet: AnyPet
    rooms: Annotated[
        list[str],
        PlainSerializer(",".join),
        BeforeValidator(lambda rooms: rooms.split(",") if isinstance(rooms, str) else rooms),
    ]


class Masked(BaseModel, frozen=True):
    card: str
    note: str = ""

    @field_serializer("card")
    def mask(self, card: str) -> str:
        return "****"


class Filtered(BaseModel):
    password: str = ""

    @model_serializer(mode="wrap")
    def without_password(self, dump: Any) -> Any:
        return {name: part for name, part in dump(self).items() if name != "password"}


class CardNumber(str):
    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        mask = core_schema.plain_serializer_function_ser_schema(lambda _: "****")
        return core_schema.no_info_after_validator_function(cls, handler(str), serialization=mask)


class Click(BaseModel):
    kind: Literal["click"] = "click"


class Scroll(BaseModel):
    kind: Literal["scroll"] = "scroll"


class Size(StrEnum):
    SMALL = "small"


@dataclass
class Job:
    update: Update


@dataclass
class UrgentJob(Job):
    due: date


@dataclass
class Upload:
    path: Path
    copies: PositiveInt


class Envelope(msgspec.Struct):
    update: Update


class Stamp(msgspec.Struct):
    number: int


class Signed(Stamp):
    by: str


class Options(TypedDict):
    update: Update


class Pair(NamedTuple):
    pet: AnyPet
    since: date


def model_with(annotation: Any, default: Any = ..., **config: Any) -> Any:
    return create_model("Model", __config__=ConfigDict(**config), a=(annotation, default))


def own(model: BaseModel) -> tuple[Any, Any]:
    return type(model), model


def body_of(task: Any, *args: Any) -> dict[str, Any]:
    return json.loads(json_text(task.body(args, {})))


Timestamp = Annotated[
    datetime,
    PlainSerializer(lambda at: at.timestamp()),
    BeforeValidator(lambda seconds: datetime.fromtimestamp(seconds, UTC)),
]
REX = Dog(name="Rex", tricks=["sit"])
UNCHANGED = {
    "unset fields": own(Update(name="Anna")),
    "unset in a dataclass": (Job, Job(Update(email=None))),
    "unset in a TypedDict": (Options, {"update": Update()}),
    "frozen models in a set": (set[frozen := model_with(int, 0, frozen=True)], {frozen(a=1)}),
    "validator of set fields": own(Either(card="4242")),
    "subclass": (AnyPet, REX),
    "subclass in a union": (Pet | Dog, REX),
    "subclass without further fields": own(Shelter(pets=[Puppy(name="Rex")])),
    "nested subclass": own(Home(pets=[Pet(name="Tom"), REX])),
    "subclass in a NamedTuple": (Pair, Pair(REX, date.min)),
    "subclass under a NewType": (NewType("Favourite", AnyPet), REX),
    "subclass of a dataclass": (Job | UrgentJob, UrgentJob(Update(), date.min)),
    "subclass of an abstract class": (Sequence[SerializeAsAny[Shape]], [Square(side=2)]),
    "subclass in a generic": own(Page[AnyPet](items=[REX])),
    "second of two alike models": (Pet | Twin, Twin(name="Tom")),
    "discriminated union": (Annotated[Click | Scroll, Field(discriminator="kind")], Scroll()),
    "date or text": (str | date, date.min),
    "enum or text": (str | Size, Size.SMALL),
    "path or text": (str | Path, Path("a")),
    "text or path": (Path | str, "a"),
    "standard types in Any": own(model_with(dict[str, Any])(a={"b": (NOON, {Decimal(1)})})),
    "lossy serializer": own(Rounded(at=NOON)),
    "lossless serializer beside a subclass": own(Kennel(pet=REX, rooms=["a", "b"])),
    "invalid default": own(model_with(int, None)()),
    "default of another type": own(model_with(Path, "a")()),
    "Json field": own(model_with(pydantic.Json[list[int]])(a="[1]")),
    "Base64 field": own(model_with(pydantic.Base64Bytes)(a=b"/w==")),
    "excluded field with its default": own(model_with(int, Field(0, exclude=True))()),
    "secret with a serializer": own(Revealed(token="hunter2")),
    "aware time": (AwareDatetime, NOON),
    "URL": (list[HttpUrl], [HttpUrl("https://example.org/hook")]),
    "email": (EmailStr, "ann@example.org"),
    "path": (Path, Path("/a")),
    "address as a key": (dict[IPv4Address, int], {IPv4Address("10.0.0.1"): 1}),
    "types in a dataclass": (Upload, Upload(Path("/a"), 1)),
    "binary": (list[bytes], [b"\xff\0"]),
    "constrained binary": (list[Annotated[bytes, Field(max_length=2)]], [b"\xff\0"]),
    "annotated serializer": (Timestamp, NOON),
}


@pytest.mark.parametrize(("annotation", "value"), UNCHANGED.values(), ids=UNCHANGED)
def test_value__arrives_unchanged(annotation: Any, value: Any) -> None:
    expected = fingerprint(value)
    assert fingerprint(received(annotation, value)) == expected
    assert fingerprint(value_of(*stored(value, annotation), annotation)) == expected


def test_model_in_a_struct__keeps_its_unset_fields() -> None:
    assert received(Envelope, Envelope(Update(name=None))).update.model_fields_set == {"name"}


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (float, 1, 1.0),
        (list[int], (1,), [1]),
        (list[Dog], (REX,), [REX]),
        (set[Path], ["a", "a"], {Path("a")}),
        (Pet, {"name": "Tom"}, Pet(name="Tom")),
        (Pet, Twin(name="Tom"), Pet(name="Tom")),
        (Page[Dog], Page(items=[REX]), Page[Dog](items=[REX])),
        (Page[int], Page[Any](items=[1]), Page[int](items=[1])),
        (dict[str, Any], Twin(name="Tom"), {"name": "Tom", "age": 0}),
        (Any, [Twin(name="Tom")], [{"name": "Tom", "age": 0}]),
        (Any, (1, Size.SMALL), [1, "small"]),
        (str, UUID(int=0), str(UUID(int=0))),
        (pydantic.Base64Bytes, "dGVh", b"tea"),
        (Pet | dict, OrderedDict(name="Tom"), Pet(name="Tom")),
        (object, [1], [1]),
        (Iterable[int], [1], [1]),
        (SecretStr, "hunter2", SecretStr("hunter2")),
        (Annotated[int, AfterValidator(lambda number: 2 * number)], 1, 2),
        (Twin, Twin.model_construct(name=date.min), Twin(name="0001-01-01")),
    ],
)
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
def test_input_of_another_type__is_converted(annotation: Any, value: Any, expected: Any) -> None:
    assert fingerprint(received(annotation, value)) == fingerprint(expected)


def test_time_in_the_repeated_hour__is_the_same_instant() -> None:
    at = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    annotation, value = own(model_with(datetime)(a=at))
    assert received(annotation, value).a.timestamp() == at.timestamp()


Triplet = create_model("Triplet", __base__=Twin, password=(str, "hunter2"))
Loose = create_model("Loose", __base__=Twin, __cls_kwargs__={"extra": "allow"})
Span = NamedTuple("Span", [("days", int)])  # noqa: UP014
Trip = NamedTuple("Trip", [("days", int)])  # noqa: UP014


@dataclass
class Box[T]:
    item: T


@dataclass
class Priced:
    percent: InitVar[int] = 100

    def __post_init__(self, percent: int) -> None:
        self.gross = percent


Doubled = model_with(Annotated[int, AfterValidator(lambda number: 2 * number)])
REFUSED = {
    "constraint": (PositiveInt, -3, "greater than 0"),
    "constraint in a dataclass": (Upload, Upload(Path("a"), 0), r"greater than 0 - at `\$.copies`"),
    "constraint after assignment": (*own(model_with(PositiveInt).model_construct(a=0)), "than 0"),
    "strict": (StrictInt, "1", "valid integer"),
    "strict in a tuple": (list[StrictInt], ("1", date.min.year), "valid integer"),
    "strict beside a date": (tuple[StrictInt, date], ("1", date.min), "valid integer"),
    "constraint of msgspec": (tuple[Path, Annotated[int, msgspec.Meta(gt=0)]], ("a", 0), ">= 1"),
    "naive time": (AwareDatetime, datetime.min, "timezone"),
    "validator": (*own(Doubled(a=1)), r"`\$.a` would arrive with another value"),
    "excluded": (*own(model_with(str, Field("", exclude=True))(a="hunter2")), "exclude=True"),
    "secret": (SecretStr, SecretStr("hunter2"), "secret"),
    "secret field": (*own(model_with(SecretStr)(a="hunter2")), "secret"),
    "secret for text": (EmailStr | str, SecretStr("hunter2"), "secret"),
    "secret in a subclass": (
        *own(Home(pets=[create_model("Spy", __base__=Pet, a=SecretStr)(name="", a="hunter2")])),
        "secret",
    ),
    "model in Any": (*own(model_with(Any)(a=REX)), "Dog, and would arrive as a dict"),
    "binary field": (*own(model_with(bytes)(a=b"\xff")), "ser_json_bytes"),
    "subclass": (Pet, REX, r"`\$` is a Dog.*Pet \| Dog, or with pydantic.SerializeAsAny"),
    "nested subclass": (*own(Shelter(pets=[REX])), r"`\$.pets\[0\]` is a Dog"),
    "subclass of a dataclass": (Job, UrgentJob(Update(), date.min), r"Job \| UrgentJob"),
    "subclass of a Struct": (Stamp, Signed(1, "hunter2"), "is a Signed"),
    "decimal for Any": (Any, Decimal(12), r"`\$` is a Decimal.*convert=False"),
    "date for Any": (tuple[Dog, Any], (REX, date.min), r"`\$\[1\]` is a date"),
    "date in a dict": (dict, {"at": date.min}, r"`\$\['at'\]` is a date"),
    "date in a record for Any": (Any, UrgentJob({}, date.min), r"`\$.due` is a date"),
    "set for Any": (dict[str, Any], {"a": {1}}, "is a set"),
    "number as a key for Any": (Any, [{7: "tea"}], r"`\$\[0\].keys\(\)\[0\]` is a int"),
    "unset field in a set": (set[frozen], {frozen()}, "would not keep its set or unset state"),
    "subclass at its base's position": (
        tuple[Twin, Triplet],
        (Triplet(name="a"),) * 2,
        "is a Triplet",
    ),
    "subclass in a generic dataclass": (Box[Twin], Box(Triplet(name="a")), "is a Triplet"),
    "subclass with extra fields": (Twin, Loose(name="a", password="hunter2"), "is a Loose"),
    "second of two alike tuples": (Span | Trip, Trip(1), "is a Trip"),
    "key of another member": (dict[int | str, int], {7: 1}, "is a int"),
    "large number": (float, 2**53 + 1, "would arrive as a float"),
    "time with a zone": (time, time(9, tzinfo=ZoneInfo("Europe/Berlin")), "another value"),
    "attribute of a dataclass": (Priced, Priced(119), r"`\$.gross` is not a field"),
    "set in a list": (list, [{1}], "is a set"),
    "bytes for Any": (dict[str, Any], {"a": b"tea"}, "is bytes"),
    "bytes for text": (str, b"tea", "bytes"),
    "iterator": (*own(model_with(Iterable[int])(a=[1])), "iterator"),
    "infinity": (*own(model_with(float)(a=float("inf"))), "inf"),
}


@pytest.mark.parametrize(("annotation", "value", "reason"), REFUSED.values(), ids=REFUSED)
def test_value_that_cannot_arrive__is_refused(annotation: Any, value: Any, reason: str) -> None:
    with pytest.raises((Invalid, TypeError, ValueError), match=reason) as raised:
        task_for(annotation).body((value,), {})
    assert "hunter2" not in str(raised.value)


def hiding(annotation: Any, substitute: Any) -> Any:
    return model_with(Annotated[annotation, PlainSerializer(lambda _: substitute)])


@pydantic.dataclasses.dataclass
class Login:
    password: str = Field("", exclude=True)


Payer = create_model("Payer", __base__=Pet, a=Masked)
HIDDEN = {
    "field serializer": own(Masked(card="hunter2")),
    "model serializer": own(Filtered(password="hunter2")),
    "type's serializer": own(model_with(CardNumber)(a="hunter2")),
    "precision": own(model_with(Annotated[float, PlainSerializer(round)])(a=48.8583)),
    "field of a pydantic dataclass": (Login, Login("hunter2")),
    "time": own(hiding(datetime, "2030-01-01T00:00:00Z")(a=NOON)),
    "number": own(hiding(float, 0)(a=4242.5)),
    "part of a model": own(hiding(Twin, {"name": ""})(a=Twin(name="hunter2"))),
    "items": own(hiding(list[str], [])(a=["hunter2"])),
    "in a set": (set[Masked], {Masked(card="hunter2")}),
    "in a subclass": own(Home(pets=[Payer(name="", a=Masked(card="hunter2"))])),
}


@pytest.mark.parametrize(("annotation", "value"), HIDDEN.values(), ids=HIDDEN)
def test_value_that_a_serializer_hides__never_leaves_the_process(
    annotation: Any, value: Any
) -> None:
    with pytest.raises(Invalid):
        task_for(annotation).body((value,), {})
    data, content_type = stored(value)
    assert "hunter2" not in f"{data!r} {hints_in(data)} {stored_result(annotation, value)}"
    with pytest.raises(TypeMismatch):
        value_of(data, content_type, annotation)


def test_message__has_plain_json_and_hints_beside_it() -> None:
    assert body_of(task_for(list[int]), [1]) == {"task": "work", "args": [[1]]}
    body = body_of(task_for(Pet), Pet(name="Tom"))
    assert body["dss_hints"]["args.0"].pop("digest")
    hints = {"unset": {"fields": ["age"]}, "classes": {"$": {f"+{__name__}:Pet": 1}}}
    assert body == {
        "task": "work",
        "args": [{"name": "Tom", "age": 0}],
        "dss_hints": {"args.0": hints},
    }


def test_message_of_release_0_4__keeps_its_unnamed_subclass() -> None:
    hints = json.loads(json.dumps(HOME_HINTS).replace(":Home", ":Shelter"))
    data = {"pets": [{"name": "Rex", "age": 0}]}
    (shelter,), _ = task_for(Shelter).arguments([data], {}, {"args.0": hints})
    assert fingerprint(shelter) == fingerprint(Shelter(pets=[REX]))


HOME_HINTS = {
    "unset": {"parts": {"pets": {"parts": {"0": {"fields": ["age"]}}}}},
    "layout": {
        "classes": [f"{__name__}:Home"],
        "fields": {
            "pets": {
                "items": [
                    {
                        "classes": [f"{__name__}:Dog", f"{__name__}:Pet"],
                        "json": {"name": "Rex", "age": 0, "tricks": ["sit"]},
                    }
                ]
            }
        },
    },
}


def test_message_without_hints__is_read_as_before() -> None:
    (pet,), _ = task_for(Pet).arguments([{"name": "Tom", "age": 0}], {})
    assert fingerprint(pet) == fingerprint(Pet(name="Tom", age=0))


@pytest.mark.parametrize("name", [f"{__name__}:Twin", "this:Pet2", "subprocess:Popen"])
def test_hint_names_a_class_outside_the_annotation__the_arguments_are_wrong(name: str) -> None:
    hints = {"args.0": {"layout": {"classes": [name]}}}
    with pytest.raises(Invalid, match="the annotation has no class"):
        task_for(Pet).arguments([{"name": "Tom"}], {}, hints)
    assert "this" not in sys.modules


def test_sender_is_a_script__its_subclass_is_found_by_name() -> None:
    hints = {"args.0": {"layout": {"classes": ["__main__:Dog", "__main__:Pet"]}}}
    assert type(task_for(Pet).arguments([{"name": "Rex"}], {}, hints)[0][0]) is Dog


@pytest.mark.parametrize(
    ("hints", "reason"),
    [
        (
            {"layout": {"classes": ["zoo:Cat", f"{__name__}:Pet"]}},
            "has no class zoo:Cat",
        ),
        ({"layout": {"classes": [f"{__name__}:Dog"], "json": {"name": 7}}}, "valid string"),
        ({"layout": {"entries": [["", {"json": []}, {}]]}}, "raises TypeError"),
        ({"layout": {"classes": ["a"] * 1_000}}, "length <="),
        ({"layout": {"items": [{"classes": [str(n)]} for n in range(2_000)]}}, "too many classes"),
        ({"unset": 7}, "Expected `object"),
    ],
)
def test_hints_that_cannot_be_followed__are_wrong_arguments(hints: Any, reason: str) -> None:
    with pytest.raises(Invalid, match=reason):
        task_for(Pet).arguments([{"name": "Tom"}], {}, {"args.0": hints})


def test_set__a_read_gets_the_stored_class_or_a_miss() -> None:
    for value, kind in [
        (Twin(name="Tom"), Pet | Twin),
        ([Twin(name="Tom")], list[Pet | Twin]),
        ({"pet": Twin(name="Tom")}, dict[str, Pet | Twin]),
        (Home(pets=[REX]), Home | None),
        (Rounded(at=NOON), Rounded),
    ]:
        assert fingerprint(value_of(*stored(value), kind)) == fingerprint(value)
    for value, kind in [
        (REX, Twin),
        (Doubled(a=1), Doubled),
        (Twin(name="Tom"), Pet | Click),
        (Shelter(pets=[REX]), Shelter),
    ]:
        with pytest.raises(TypeMismatch):
            value_of(*stored(value), kind)
        assert value_of(*stored(value), dict) == value_of(*stored(value)) == value.model_dump()


def test_validator_that_reads_an_alias__does_not_erase_the_field() -> None:
    class User(BaseModel):
        first_name: str = Field(alias="firstName")

        @model_validator(mode="before")
        @classmethod
        def tidy(cls, data: Any) -> Any:
            return {**data, "firstName": data.get("firstName", "").strip()}

    user = User(firstName="Ann")
    for value in (user, {"first_name": "Ann"}, {"firstName": "Ann"}):
        assert value_of(*stored(value), User) == received(User, value) == user


def test_cached_model__is_plain_json_for_readers_without_a_type() -> None:
    data, content_type = stored([REX], list[AnyPet])
    assert content_type == "application/json"
    assert json.loads(data) == value_of(data, content_type) == [REX.model_dump()]
    assert fingerprint(value_of(data, content_type, list[Pet])) == fingerprint([REX])
    with pytest.raises(TypeMismatch):
        value_of(data, content_type, list[Twin])


@pytest.mark.parametrize("end", [b"", b" ", b"\n" + b" " * 8, b"\n" + b"\t " * 64])
def test_cached_json_from_another_writer__may_end_with_whitespace(end: bytes) -> None:
    assert value_of(b'{"name":"Tom"}' + end, "application/json", Pet) == Pet(name="Tom")


def test_stored_hints__keep_their_format() -> None:
    deflated = bytes.fromhex("ab562acd2b4e2d51b2aa564acb4ccd492956b28a564a4c4f558aadad0500")
    bits = "".join(f"{byte:08b}" for byte in deflated)
    data = b'{"name":"Tom","age":0}\n' + bits.replace("0", " ").replace("1", "\t").encode()
    assert value_of(data, "application/json", Pet).model_fields_set == {"name"}


def test_keyword_with_the_name_of_another_parameter__has_its_own_type() -> None:
    @Worker().task("walk")
    def walk(first: Dog, /, *pets: AnyPet, **updates: Update) -> None: ...

    call = (REX, REX, Pet(name="Tom")), {"pets": Update(), "first": Update(name=None)}
    body = json.loads(json_text(walk.body(*call)))
    arguments = walk.arguments(body["args"], body["kwargs"], body["dss_hints"])
    assert fingerprint(arguments) == fingerprint((list(call[0]), call[1]))


def test_model_with_an_excluded_back_reference__can_be_set_in_the_cache() -> None:
    node = model_with(Any, Field(None, exclude=True))()
    node.a = [node]
    assert value_of(*stored(node)) == {}


@pytest.mark.parametrize("worker_class", [Worker, sync.Worker])
def test_schedule__keeps_the_hints_of_its_arguments(worker_class: Any) -> None:
    worker = worker_class()

    @worker.task("walk")
    def walk(pet: Dog) -> None: ...

    worker.schedule(walk, "0 * * * *", args=[REX])
    body = worker._schedules["walk"].body
    assert walk.arguments(body["args"], {}, body["dss_hints"])[0] == [REX]


LOSSY = {
    "excluded": model_with(str, Field("", exclude=True))(a="hunter2"),
    "masked": Masked(card="hunter2"),
    "model in Any": model_with(Any)(a=REX),
    "generic without arguments": Page(items=[REX]),
    "validator": Doubled(a=1),
}


@pytest.mark.parametrize("value", LOSSY.values(), ids=LOSSY)
def test_result_that_would_arrive_changed__is_refused_to_its_caller(value: BaseModel) -> None:
    outcome = stored_result(type(value), value)
    assert "hunter2" not in str(outcome)
    with pytest.raises(Invalid, match=r"result: the task has succeeded, but `\$"):
        result_of(type(value), outcome)


def test_result_without_an_annotation__is_refused_unless_the_caller_wants_json() -> None:
    outcome = stored_result(Any, {"total": Decimal(12)})
    with pytest.raises(Invalid, match=r"`\$\['total'\]` is a Decimal.*convert=False"):
        result_of(Any, outcome)
    plain = Worker().task("work", convert=False)(print)
    assert plain.decode_result(outcome["value"], outcome["hints"]) == {"total": "12"}
    assert "hunter2" not in str(stored_result(None, Triplet(name="Tom")))
    outcome = stored_result(Twin, {"name": "Tom", "password": "hunter2"})
    assert "hunter2" not in str(outcome)
    with pytest.raises(Invalid, match="has no field 'password'"):
        plain.decode_result(outcome["value"], outcome["hints"])


Mole = create_model("Mole", __base__=Pet, password=(str, "hunter2"))
Open = create_model("Open", __config__=ConfigDict(extra="allow"), name=str)
Agent = create_model("Agent", __base__=Open, password=(str, "hunter2"))


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Pet, Mole(name="Tom"), Pet(name="Tom")),
        (Open, Agent(name="Tom"), Open(name="Tom")),
        (Twin | Pet | None, Mole(name="Tom"), Pet(name="Tom")),
        (dict[str, list[Pet]], {"a": [Mole(name="Tom")]}, {"a": [Pet(name="Tom")]}),
        (Shelter, Shelter(pets=[Mole(name="Tom")]), Shelter(pets=[Pet(name="Tom")])),
        (Stamp, Signed(1, "hunter2"), Stamp(1)),
    ],
)
def test_result_of_an_unnamed_subclass__is_stored_as_the_annotated_class(
    annotation: Any, value: Any, expected: Any
) -> None:
    outcome = stored_result(annotation, value)
    assert "hunter2" not in str(outcome)
    assert fingerprint(result_of(annotation, outcome)) == fingerprint(expected)


class Weather(BaseModel):
    celsius: float

    @model_validator(mode="before")
    @classmethod
    def unpack(cls, reply: Any) -> Any:
        return reply["current"]


@dataclass
class Salted:
    salt: InitVar[str]
    name: str


UNCACHED = [
    *((type(value), value) for value in LOSSY.values()),
    (Pet, REX),
    (list[Weather], [Weather.model_validate({"current": {"celsius": 1}})]),
    (Salted, Salted("pepper", "Ann")),
    (None, {"total": Decimal(12)}),
    (dict[str, Any], {"tags": {"a"}}),
]


def test_loaded_value_that_would_be_read_back_changed__is_returned_uncached(
    tmp_path, caplog
) -> None:
    async def scenario(one, two) -> None:
        for kind, value in UNCACHED:
            _warn.cache_clear()
            caplog.clear()

            async def load(value=value):
                return value

            for key, client in enumerate((one, two)):
                assert await client.cache.get_or_load(f"{key}", load, type=kind) is value
                assert await client.cache.get(f"{key}") is None
            assert caplog.text.count("is not cached") == 1

    run_with_cache_clients(tmp_path, scenario)


def test_cache__returns_values_unchanged_or_refuses_them(tmp_path) -> None:
    async def scenario(one, two) -> None:
        value = [REX, Pet(name="Tom")], HttpUrl("https://example.org")
        kind = tuple[list[Pet | Dog], HttpUrl]
        loads = []

        async def pets() -> kind:
            loads.append(1)
            return value

        numbers = model_with(Iterable[int])

        async def iterate() -> numbers:
            return numbers(a=[1])

        await one.cache.set("set", (value[0][1:], value[1]))
        for client in (one, two):
            assert fingerprint(await client.cache.cached("pets")(pets)()) == fingerprint(value)
            read = await client.cache.get("set", type=kind)
            assert fingerprint(read) == fingerprint((value[0][1:], value[1]))
        assert loads == [1]
        with pytest.raises(TypeError, match="iterator"):  # Encoding has used it up.
            await one.cache.cached("iterate")(iterate)()
        with pytest.raises(TypeError, match=r"`\$.due` is a date"):  # A hit would be a dict.
            await one.cache.get_or_load("job", lambda: UrgentJob({}, date.min))

    run_with_cache_clients(tmp_path, scenario)


def test_long_list_of_similar_models__has_short_hints() -> None:
    pets = [Pet(name="Tom")] * 500 + [Pet(name="Tom", age=1)] + [Pet(name="Tom")] * 500
    assert len(json.dumps(body_of(task_for(list[Pet]), pets)["dss_hints"])) < 250
    assert fingerprint(received(list[Pet], pets)) == fingerprint(pets)


def test_value_that_fits_only_without_hints__is_stored_as_json_or_returned(
    tmp_path, caplog
) -> None:
    pet = Pet(name="x" * (VALUE_BYTES_MAX - 70))

    async def load() -> Pet:
        return pet

    async def scenario(one, two) -> None:
        for _ in range(2):
            await one.cache.set("set", pet)
            assert await two.cache.get("set") == pet.model_dump()
            assert await one.cache.get_or_load("loaded", load, type=Pet) is pet

    _warn.cache_clear()
    run_with_cache_clients(tmp_path, scenario)
    assert len([line for line in caplog.messages if "too large" in line]) == 2


def test_hints_that_repeat_a_key__do_not_multiply_the_work() -> None:
    validated = []
    kind = model_with(Annotated[int, AfterValidator(validated.append)])
    entry = ["key", {}, {"classes": [f"{kind.__module__}:Model"]}]
    hints = {"args.0": {"layout": {"entries": [entry] * 100}}}
    with suppress(Invalid):
        task_for(dict[str, kind]).arguments([{"key": {"a": 1}}], {}, hints)
    assert len(validated) == 1


@pytest.mark.parametrize(
    "layout",
    [b'{"items":[' * 300_000 + b"]}" * 300_000, b'{"items":[%b{}]}' % (b"{}," * 1_500_000)],
    ids=["deep", "long"],
)
def test_forged_trailer__is_ignored(layout: bytes) -> None:
    deflated = zlib.compress(b'{"layout":%b}' % layout, wbits=-zlib.MAX_WBITS)
    blanks = "".join(f"{byte:08b}" for byte in deflated).replace("0", " ").replace("1", "\t")
    data = b'{"name":"Tom"}\n' + blanks.encode()
    assert hints_in(data) is None
    assert value_of(data, "application/json", Pet) == Pet(name="Tom")


def test_large_loaded_value__is_verified_outside_the_event_loop(tmp_path) -> None:
    threads = set()

    def note_thread(number: int) -> int:
        threads.add(threading.current_thread())
        return number

    row = model_with(Annotated[int, AfterValidator(note_thread)])

    async def scenario(one, two) -> None:
        for count in (1, 2_000):
            rows = [row(a=number) for number in range(count)]
            threads.clear()

            async def load(rows=rows):
                return rows

            assert await one.cache.get_or_load(f"{count}", load, type=list[row]) == rows
            assert (threading.current_thread() in threads) == (count == 1)

    run_with_cache_clients(tmp_path, scenario)


def test_model_with_unset_fields__is_read_to_other_types_as_plain_json_is() -> None:
    stored_pet = stored(Pet(name="Tom"))
    assert bytes(value_of(*stored_pet, dict[str, msgspec.Raw])["name"]) == b'"Tom"'

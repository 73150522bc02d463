"""Particular types as arguments, results and cached values: restored, converted or refused."""

import json
import logging
import sys
import threading
import zlib
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import StrEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypedDict, TypeVar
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
    StrictInt,
    create_model,
    field_serializer,
    model_serializer,
    model_validator,
)
from pydantic_core import core_schema
from typed_round_trips import fingerprint, task_for

from dss.base.limits import VALUE_BYTES_MAX
from dss.client import Invalid, Worker, sync
from dss.client.cache.trailers import hints_in
from dss.client.cache.values import TypeMismatch, stored, value_of
from dss.client.json_text import json_text
from dss.client.typed_values.codec import _warn
from dss.client.worker.results import outcome_of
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


class Home(BaseModel):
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


class Page(BaseModel, Generic[T]):
    items: list[T]


class Either(BaseModel):
    card: str | None = None
    iban: str | None = None

    @model_validator(mode="after")
    def one_is_set(self) -> "Either":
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
    pet: Pet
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


class Row(BaseModel):
    """Skips validation and has state in `__dict__`, like a table class of SQLModel."""

    id: int | None = None
    at: datetime

    def __init__(self, **values: Any) -> None:
        state = type(self).model_construct(**values)
        self.__setstate__(state.__getstate__())
        vars(self)["_sa_instance_state"] = object()


class Click(BaseModel):
    kind: Literal["click"] = "click"


class Scroll(BaseModel):
    kind: Literal["scroll"] = "scroll"


class Session(BaseModel):
    _connection: str = ""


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


class Options(TypedDict):
    update: Update


class Pair(NamedTuple):
    pet: Pet
    since: date


def model_with(annotation: Any, default: Any = ..., **config: Any) -> Any:
    return create_model("Model", __config__=ConfigDict(**config), a=(annotation, default))


def own(model: BaseModel) -> tuple[Any, Any]:
    return type(model), model


def body_of(task: Any, *args: Any) -> dict[str, Any]:
    return json.loads(json_text(task.body(args, {})))


def received(annotation: Any, value: Any) -> Any:
    task = task_for(annotation)
    body = body_of(task, value)
    return task.arguments(body["args"], {}, body.get("dss_hints"))[0][0]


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
    "frozen models in a set": (
        set[frozen := model_with(int, 0, frozen=True)],
        {frozen(), frozen(a=1)},
    ),
    "validator of set fields": own(Either(card="4242")),
    "subclass": (Pet, REX),
    "nested subclass": own(Home(pets=[Pet(name="Tom"), REX])),
    "subclass in a NamedTuple": (Pair, Pair(REX, date.min)),
    "subclass under a NewType": (NewType("Favourite", Pet), REX),
    "subclass of a dataclass": (Job, UrgentJob(Update(), date.min)),
    "subclass of an abstract class": (Sequence[Shape], [Square(side=2)]),
    "subclass in a generic": (Page[Pet], Page[Pet](items=[REX])),
    "second of two alike models": (Pet | Twin, Twin(name="Tom")),
    "discriminated union": (Annotated[Click | Scroll, Field(discriminator="kind")], Scroll()),
    "date or text": (str | date, date.min),
    "enum or text": (str | Size, Size.SMALL),
    "text or path": (Path | str, "a"),
    "standard types in Any": own(model_with(dict[str, Any])(a={"b": (NOON, {Decimal(1)})})),
    "lossy serializer": own(Rounded(at=NOON)),
    "rounded numbers": own(
        model_with(list[Annotated[float, PlainSerializer(round)]])(a=[1.25, 2.0])
    ),
    "lossless serializer beside a subclass": own(Kennel(pet=REX, rooms=["a", "b"])),
    "invalid default": own(model_with(int, None)()),
    "default of another type": own(model_with(Path, "a")()),
    "Json field": own(model_with(pydantic.Json[list[int]])(a="[1]")),
    "Base64 field": own(model_with(pydantic.Base64Bytes)(a=b"/w==")),
    "excluded field with its default": own(model_with(int, Field(0, exclude=True))(a=0)),
    "secret with a serializer": own(Revealed(token="hunter2")),
    "table row": own(Row(at=NOON)),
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
        (list[Pet], (REX,), [REX]),
        (set[Path], ["a", "a"], {Path("a")}),
        (Pet, {"name": "Tom"}, Pet(name="Tom")),
        (Pet, Twin(name="Tom"), Pet(name="Tom")),
        (Page[Pet], Page(items=[REX]), Page[Pet](items=[REX])),
        (Page[int], Page[Any](items=[1]), Page[int](items=[1])),
        (dict[str, Any], Twin(name="Tom"), {"name": "Tom", "age": 0}),
        (Any, [Twin(name="Tom")], [{"name": "Tom", "age": 0}]),
        (tuple[Pet, Any], (REX, date.min), (REX, "0001-01-01")),
        (dict, {"at": date.min}, {"at": "0001-01-01"}),
        (str, UUID(int=0), str(UUID(int=0))),
        (Annotated[bytes, Field(max_length=3)], "dGVh", b"tea"),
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


Payer = create_model("Payer", __base__=Pet, a=Masked)
HIDDEN = {
    "field serializer": own(Masked(card="hunter2")),
    "model serializer": own(Filtered(password="hunter2")),
    "type's serializer": own(model_with(CardNumber)(a="hunter2")),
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
    data, _ = stored(value)
    assert "hunter2" not in f"{data!r} {hints_in(data)}"


def test_row_whose_fields_have_expired__is_refused() -> None:
    table = create_model("Table", __base__=Row)
    row = table(at=NOON)
    del vars(row)["at"]
    table.at = property(lambda row: pytest.fail("the database was queried"))
    with pytest.raises(Invalid, match=r"`\$.at` is not loaded"):
        task_for(table).body((row,), {})


def test_message__has_the_json_of_older_releases_and_hints_beside_it() -> None:
    assert body_of(task_for(Pet), Pet(name="Tom", age=1)) == {
        "task": "work",
        "args": [{"name": "Tom", "age": 1}],
    }
    assert body_of(task_for(Home), Home(pets=[REX])) == {
        "task": "work",
        "args": [{"pets": [{"name": "Rex", "age": 0}]}],
        "dss_hints": {"args.0": HOME_HINTS},
    }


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
def test_hint_names_a_class_outside_the_annotation__it_is_not_used(name: str) -> None:
    hints = {"args.0": {"layout": {"classes": [name]}}}
    (pet,), _ = task_for(Pet).arguments([{"name": "Tom"}], {}, hints)
    assert (type(pet), "this" in sys.modules) == (Pet, False)


def test_sender_is_a_script__its_subclass_is_found_by_name() -> None:
    hints = {"args.0": {"layout": {"classes": ["__main__:Dog", "__main__:Pet"]}}}
    assert type(task_for(Pet).arguments([{"name": "Rex"}], {}, hints)[0][0]) is Dog


@pytest.mark.parametrize(
    ("hints", "reason"),
    [
        (
            {"layout": {"classes": ["zoo:Cat", f"{__name__}:Pet"]}},
            "zoo:Cat is not a known subclass",
        ),
        ({"layout": {"classes": [f"{__name__}:Dog"], "json": {"name": 7}}}, "valid string"),
        ({"layout": {"entries": [["", {"json": []}, {}]]}}, "do not apply"),
        ({"layout": {"classes": ["a"] * 1_000}}, "length <="),
        ({"layout": {"items": [{"classes": [str(n)]} for n in range(2_000)]}}, "too many classes"),
        ({"unset": 7}, "Expected `object"),
    ],
)
def test_hints_that_cannot_be_followed__are_wrong_arguments(hints: Any, reason: str) -> None:
    with pytest.raises(Invalid, match=reason):
        task_for(Pet).arguments([{"name": "Tom"}], {}, {"args.0": hints})


def test_set__stores_only_the_json_and_the_unset_fields() -> None:
    data, content_type = stored(Home(pets=[REX]))
    assert "sit" not in str(hints_in(data))
    home = value_of(data, content_type, Home)
    assert fingerprint(home) == fingerprint(Home(pets=[Pet(name="Rex")]))
    assert type(value_of(*stored(Scroll()), Click | Scroll)) is Scroll


def test_cached_model__is_plain_json_for_readers_without_a_type() -> None:
    data, content_type = stored([REX], list[Pet])
    assert content_type == "application/json"
    assert json.loads(data) == value_of(data, content_type) == [REX.model_dump()]
    assert fingerprint(value_of(data, content_type, list[Pet])) == fingerprint([REX])
    assert value_of(data, content_type, list[Twin]) == [Twin(name="Rex")]
    strict = create_model("Strict", __config__=ConfigDict(strict=True), at=datetime)
    assert value_of(*stored(Row(at=NOON)), strict).at == NOON
    with pytest.raises(TypeMismatch):
        value_of(data, content_type, list[Home])


@pytest.mark.parametrize("end", [b"", b" ", b"\n" + b" " * 8, b"\n" + b"\t " * 64])
def test_cached_json_from_another_writer__may_end_with_whitespace(end: bytes) -> None:
    assert value_of(b'{"name":"Tom"}' + end, "application/json", Pet) == Pet(name="Tom")


def test_stored_hints__keep_their_format() -> None:
    deflated = bytes.fromhex("ab562acd2b4e2d51b2aa564acb4ccd492956b28a564a4c4f558aadad0500")
    bits = "".join(f"{byte:08b}" for byte in deflated)
    data = b'{"name":"Tom","age":0}\n' + bits.replace("0", " ").replace("1", "\t").encode()
    assert value_of(data, "application/json", Pet).model_fields_set == {"name"}


def test_loss_that_older_releases_accepted__is_logged_once(caplog) -> None:
    _warn.cache_clear()
    session = Session()
    session._connection = "open"

    @Worker().task("plain")
    def plain(pets: list[Pet], other: "Unknown", count: int) -> None: ...  # noqa: F821

    for _ in range(2):
        plain.with_options(delay=1).body(([REX], 1, 2), {})
        received(Session, session)
        assert value_of(*stored(Doubled(a=1))) == {"a": 2}
    messages = [record.getMessage() for record in caplog.records]
    assert {record.levelno for record in caplog.records} == {logging.WARNING}
    assert len(messages) == 2
    assert "'pets' is annotated with a pydantic model, but arrives as a dict" in messages[0]
    assert "Session._connection is a private attribute" in messages[1]


def test_keyword_with_the_name_of_another_parameter__has_its_own_type() -> None:
    @Worker().task("walk", convert=True)
    def walk(first: Pet, /, *pets: Pet, **updates: Update) -> None: ...

    call = (REX, REX, Pet(name="Tom")), {"pets": Update(), "first": Update(name=None)}
    body = json.loads(json_text(walk.body(*call)))
    arguments = walk.arguments(body["args"], body["kwargs"], body["dss_hints"])
    assert fingerprint(arguments) == fingerprint(call)


def test_subclass_that_pydantic_cannot_build__arrives_as_its_base_with_a_warning(caplog) -> None:
    class Signed(Stamp):
        by: str

    assert received(Stamp, Signed(1, "Ann")) == Stamp(1)
    assert "is a Signed, and would arrive as a Stamp" in caplog.text


def test_model_with_an_excluded_back_reference__can_be_set_in_the_cache() -> None:
    node = model_with(Any, Field(None, exclude=True))()
    node.a = [node]
    assert value_of(*stored(node)) == {}


@pytest.mark.parametrize("worker_class", [Worker, sync.Worker])
def test_schedule__keeps_the_hints_of_its_arguments(worker_class: Any) -> None:
    worker = worker_class()

    @worker.task("walk", convert=True)
    def walk(pet: Pet) -> None: ...

    worker.schedule(walk, "0 * * * *", args=[REX])
    body = worker._schedules["walk"].body
    assert walk.arguments(body["args"], {}, body["dss_hints"])[0] == (REX,)


LOSSY = {
    "excluded": model_with(str, Field("", exclude=True))(a="hunter2"),
    "masked": Masked(card="hunter2"),
    "model in Any": model_with(Any)(a=REX),
    "generic without arguments": Page(items=[REX]),
    "validator": Doubled(a=1),
}


@pytest.mark.parametrize("value", LOSSY.values(), ids=LOSSY)
def test_result_that_would_arrive_changed__is_stored_as_json_with_one_warning(
    value: BaseModel, caplog
) -> None:
    _warn.cache_clear()
    task = task_for(type(value))
    for _ in range(2):
        outcome = json.loads(bytes(outcome_of(task, value)))
        assert outcome["value"] == value.model_dump(mode="json")
        assert "hunter2" not in str(outcome)
    assert len(caplog.records) == 1
    assert "task 'work': its result arrives changed" in caplog.text


def test_loaded_value_that_would_be_read_back_changed__is_returned_uncached(
    tmp_path, caplog
) -> None:
    async def scenario(one, two) -> None:
        for value in LOSSY.values():
            _warn.cache_clear()
            caplog.clear()

            async def load(value=value):
                return value

            for key, client in enumerate((one, two)):
                assert await client.cache.get_or_load(f"{key}", load, type=type(value)) is value
                assert await client.cache.get(f"{key}") is None
            assert caplog.text.count("is not cached") == 1

    run_with_cache_clients(tmp_path, scenario)


def test_cache__returns_values_unchanged_or_refuses_them(tmp_path) -> None:
    async def scenario(one, two) -> None:
        value = [REX, Pet(name="Tom")], HttpUrl("https://example.org")
        kind = tuple[list[Pet], HttpUrl]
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

    run_with_cache_clients(tmp_path, scenario)


def test_long_list_of_similar_models__has_short_hints() -> None:
    pets = [Pet(name="Tom")] * 500 + [Pet(name="Tom", age=1)] + [Pet(name="Tom")] * 500
    assert len(json.dumps(body_of(task_for(list[Pet]), pets)["dss_hints"])) < 200
    assert fingerprint(received(list[Pet], pets)) == fingerprint(pets)


def test_value_that_fits_only_without_hints__is_still_stored_or_returned(tmp_path, caplog) -> None:
    pet = Pet(name="x" * (VALUE_BYTES_MAX - 70))

    async def load() -> Pet:
        return pet

    async def scenario(one, two) -> None:
        for _ in range(2):
            await one.cache.set("set", pet)
            assert (await two.cache.get("set", type=Pet)).name == pet.name
            assert await one.cache.get_or_load("loaded", load, type=Pet) is pet
            await one.cache.set("outcome", outcome_of(task_for(Pet), pet))

    _warn.cache_clear()
    run_with_cache_clients(tmp_path, scenario)
    assert len([line for line in caplog.messages if "too large" in line]) == 3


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

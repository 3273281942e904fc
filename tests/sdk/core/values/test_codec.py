"""Values come back as they went in, or `encode` refuses them. JSON values pass through."""

import dataclasses
import enum
import json
import pickle  # noqa: TID251
import socket
import warnings
from builtins import frozendict
from collections import Counter, defaultdict, deque
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, NotRequired, Optional, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import AliasChoices, AliasPath, BaseModel, Field
from typing_extensions import TypedDict as ModelDict

from runstate import ConfigError, ValidationError
from runstate._core.identity.keys import work_key
from runstate._core.values import codec
from runstate._core.values.codec import PLAIN, input_codec, result_codec

T = TypeVar("T")
ID = UUID("12345678-1234-5678-1234-567812345678")
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
Color = enum.Enum("Color", {"RED": "red", "PAIR": (1, 2)})
Level = enum.IntEnum("Level", {"LOW": 1})
Access = enum.Flag("Access", ["READ", "WRITE"])
Nested = list["Nested"] | date


@dataclass(frozen=True)
class Point:
    x: int
    at: date | None = None


@dataclass(frozen=True)
class Twin(Point):
    pass


@dataclass
class Tree(Generic[T]):
    value: T
    children: "list[Tree[T]]" = field(default_factory=list)


@dataclass
class DateTree(Tree[date]):
    visits: int = field(init=False, default=0)


class Event(TypedDict):
    at: datetime
    id: NotRequired[UUID]


class Pair(NamedTuple):
    price: Decimal
    count: int = 1


class Page(BaseModel):
    url: pydantic.HttpUrl
    tags: set[str] = set()
    parent: Optional["Page"] = None


class Aliased(BaseModel, strict=True, extra="forbid"):
    both: datetime = Field(alias="Both")
    read: int = Field(0, validation_alias="Read")

    @pydantic.computed_field
    def double(self) -> int:
        return self.read * 2


class Written(BaseModel):
    value: int = Field(0, serialization_alias="Value")


class Open(BaseModel, extra="allow"):
    meta: dict[str, Any] = {}


class Box(BaseModel, Generic[T]):
    item: T


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Kitten(Cat):
    age: int = 0


class Shelter(BaseModel):
    cat: Cat | None = None
    since: str | datetime = ""


class Login(BaseModel):
    token: pydantic.SecretStr | None = None
    note: str = Field("", exclude=True)


class Doubled(BaseModel):
    value: Annotated[int, pydantic.AfterValidator(lambda value: value * 2)]


@pydantic.dataclasses.dataclass
class Checked:
    at: date


def codec_for(annotation):
    def work(): ...

    work.__annotations__["return"] = annotation
    return result_codec(work)


def round_trip(annotation, value):
    """Encode and decode with separate codecs, as two processes do."""
    return codec_for(annotation).decode(json.loads(json.dumps(codec_for(annotation).encode(value), allow_nan=False)))


PAGE = Page(url="https://example.com/a", parent=Page(url="https://example.com"))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Decimal, Decimal("0.10000000000000000000000000000000000")),
        (Path, Path("a/b")),
        (list[Color], [Color.RED, Color.PAIR]),
        (Access, Access.READ | Access.WRITE),
        (Level, Level.LOW),
        (Literal[Color.RED, "x"], Color.RED),
        (NewType("UserId", UUID), ID),
        (Annotated[UUID, "id"], ID),
        (tuple[int, date], (1, NOON.date())),
        (tuple[()], ()),
        (deque[UUID], deque([ID])),
        (Sequence[Point], [Point(1)]),
        (frozenset[Point], frozenset([Point(1, NOON.date())])),
        (dict[int, str], {1: "a"}),
        (dict[int | str, str], {"a": "a"}),
        (dict[bool, None], {True: None}),
        (Mapping[tuple[int, UUID], Level], {(1, ID): Level.LOW}),
        (dict[Level, Point], {Level.LOW: Point(1)}),
        (Counter[int], Counter([1, 1])),
        (defaultdict[str, list[int]], defaultdict(list, a=[1])),
        (frozendict[int, date], frozendict({1: NOON.date()})),
        (defaultdict[str, date], defaultdict(None, a=NOON.date())),
        (Event, {"at": NOON, "id": ID}),
        (Pair, Pair(Decimal("1.50"))),
        (Tree[UUID], Tree(ID, [Tree(ID)])),
        (DateTree, DateTree(NOON.date(), [Tree(NOON.date())])),
        (Nested, [[NOON.date()], []]),
        ("dict[Missing, list[Point]]", {"a": [Point(1)]}),
        (date | datetime, NOON),
        (datetime | date, NOON.date()),
        (int | Decimal, Decimal(1)),
        (Point | str | None, Point(1)),
        (Point | dict[str, str], Point(1)),
        (Point | dict[str, str], {"error": "gone"}),
        (Event | Point, Point(1)),
        (list[str] | list[Point], [Point(1)]),
        (Path | str, "a"),
        (Cat | Dog, Dog()),
        (Cat | Kitten, Kitten(age=0)),
        (list[Page], [PAGE]),
        (Aliased, Aliased(Both=datetime(2026, 3, 1), Read=3)),
        (Written, Written(value=3)),
        (Open, Open(meta={"a": [1]}, copy=2)),
        (Box[Point], Box[Point](item=Point(1))),
        (pydantic.RootModel[list[UUID]], pydantic.RootModel[list[UUID]]([ID])),
        (Login, Login()),
        (Checked, Checked(NOON.date())),
    ],
    ids=lambda each: f"{each!r:.30}",
)
def test_values_come_back_with_their_types(annotation, value, caplog):
    assert repr(round_trip(annotation, value)) == repr(value)
    assert not caplog.messages


def test_the_wire_form_is_plain_json():
    values = [NOON, timedelta(days=-1, seconds=1), Decimal("1.50"), b"\xff", {10, 9}, {1: Color.RED}, Pair(Decimal(1))]
    wire = ["2026-03-01T12:00:00Z", "-PT23H59M59S", "1.50", "/w==", [9, 10], {"1": "red"}, ["1", 1]]
    assert PLAIN.encode(values) == wire
    assert PLAIN.encode(Aliased(Both=NOON, Read=0)) == {"Both": "2026-03-01T12:00:00Z", "read": 0}


def test_javascript_timestamps_are_read():
    assert codec_for(datetime).decode("2026-03-01T12:00:00.000Z") == NOON


def test_a_named_time_zone_comes_back_as_its_offset_even_in_a_repeated_hour():
    value = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    with pytest.warns(UserWarning, match="time zone Europe/Berlin"):
        assert round_trip(datetime, value).isoformat() == "2026-10-25T02:30:00+01:00"


def test_a_field_that_the_constructor_does_not_take_is_restored():
    tree = DateTree(NOON.date())
    tree.visits = 3
    assert round_trip(DateTree, tree).visits == 3


def test_job_keys_do_not_depend_on_the_python_form_of_the_input():
    for value in (Point(1), Tree({"a": (1, 2.0)}), {"a": (1, Level.LOW)}):
        assert work_key("q", [PLAIN.encode(value)]) == work_key("q", [value])
    tags = list("abcdefghijk")
    assert PLAIN.encode(Box[Page](item=Page(url="https://example.com", tags=set(tags))))["item"]["tags"] == tags


@pytest.mark.parametrize(
    ("annotation", "make"),
    [
        (Any, lambda text: {text: [text]}),
        (str | date, str),
        (Tree[str], Tree),
        (Shelter, lambda text: Shelter(since=text)),
        (set[str], lambda text: {text}),
        (dict[str, date], lambda text: {text: NOON.date()}),
    ],
)
def test_the_halves_of_a_surrogate_pair_come_back_as_one_character(annotation, make):
    assert round_trip(annotation, make("Done \ud83d\ude00")) == make("Done 😀")


CYCLE: list = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize(
    ("annotation", "value", "message"),
    [
        (Any, {"a": [1j]}, r"work\(\): \$\.a\[0\]: .* complex .* Use JSON types"),
        (Any, [float("nan")], r"\$\[0\]: nan"),
        (Any, "\ud800", "surrogate"),
        (Tree[str], Tree("\ude00\ud83d"), r"\$\.value: .* lone surrogate"),
        (Any, CYCLE, "contains itself"),
        (Any, {ID: 1, str(ID): 2}, "two keys"),
        (Any, Login(token="secret"), r"\$\.token: JSON masks"),
        (Login, Login(note="kept"), r"\$\.note: .* excluded"),
        (Doubled, Doubled(value=1), r"\$\.value: 2 would come back as 4"),
        (Point, Twin(1), "Twin would come back as Point"),
        (Point | Twin, Twin(1), "union"),
        (UUID | str, ID, "union"),
        (list[str] | list[UUID], [ID], "union"),
        (list[int] | set[int], {1}, "union"),
        (Point | dict, Point(1), "union"),
        (set[Point | Twin], {Twin(1)}, "union"),
        (dict[str | UUID, int], {ID: 1}, "union"),
        (Shelter, Shelter(cat=Kitten()), r"\$\.cat: .* Kitten would come back as Cat"),
        (Shelter, Shelter(since=NOON), r"\$\.since: .* union"),
        (date, NOON, "not a valid date"),
        (dict, {"a": {17: 30}}, r"\$\.a: the key 17 would come back as a string"),
        (Any, {17: Decimal(30)}, "the key 17"),
        (dict[int | str, int], {1: 1}, "the key 1"),
        (Open, Open(meta={"a": {1: 2}}), "the key 1"),
        (defaultdict[str, int], defaultdict(lambda: 1), "lose its factory"),
        (Box[bytes], Box[bytes](item=b"\xff"), "ser_json_bytes"),
    ],
    ids=lambda each: f"{each!r:.30}",
)
def test_a_value_that_would_not_come_back_is_refused(annotation, value, message):
    with pytest.raises(ConfigError, match=message):
        codec_for(annotation).encode(value)


@pytest.mark.parametrize(
    ("annotation", "data", "cause"),
    [
        (list[Page], [{"url": 1}], r"list\[.*Page\]: \$\[0\]: .*url: "),
        (Point, {"y": 1}, "requires the field x"),
        (list[Point], "text", "expected list"),
        (Color, "blue", "the values are"),
        (dict[UUID, int], {"a": 1}, "not a valid UUID"),
        (Cat | Dog | Literal["none"], {"kind": "fox"}, "no member"),
    ],
)
def test_data_that_does_not_fit_names_the_function_and_the_cause(annotation, data, cause):
    with pytest.raises(ValidationError, match=rf"result of work\(\) as .*{cause}"):
        codec_for(annotation).decode(data)


def test_classes_that_can_never_be_restored_fail_the_check():
    class Secret(BaseModel):
        token: pydantic.SecretStr

    class Incomplete(BaseModel):
        part: "Missing"  # noqa: F821

    for kind, cause in [
        (Secret, "Secret.token is a secret"),
        (Incomplete, "not fully defined"),
        (dataclasses.make_dataclass("Link", [("peer", socket.socket)]), "Link.peer: socket has no JSON form"),
        (dataclasses.make_dataclass("Late", [("part", "Missing")]), "Missing is not defined at run time"),
        (dataclasses.make_dataclass("Seeded", [("seed", InitVar[int])]), "requires seed"),
    ]:
        codec = codec_for(list[kind])
        with pytest.raises(ConfigError, match=cause):
            codec.check()


@pytest.mark.parametrize(
    ("annotation", "value", "data"),
    [
        (Any, Point(1), {"x": 1, "at": None}),
        (BaseModel, Cat(), {"kind": "cat"}),
        ("Missing", Login(note="dropped"), {"token": None}),
        (Tree, Tree(ID), Tree(str(ID))),
        (Open, Open(meta={"id": ID}), Open(meta={"id": str(ID)})),
    ],
)
def test_a_typed_value_without_an_annotation_is_kept_as_json_with_one_warning(annotation, value, data):
    codec = codec_for(annotation)
    with pytest.warns(UserWarning, match="Callers get its JSON form") as caught:
        results = [codec.decode(codec.encode(value)) for _ in range(2)]
    assert (results, len(caught)) == ([data, data], 1)


def test_a_warning_that_is_an_error_does_not_discard_a_result(caplog):
    assert codec_for(Any).encode(ID) == str(ID)
    assert "JSON form" in caplog.text


def test_json_against_a_typed_annotation_is_kept_as_a_result_and_refused_as_an_input():
    def work(point: Point) -> Point: ...

    codec = result_codec(work)
    assert codec.decode(codec.encode(None)) is None
    with pytest.warns(UserWarning, match="other processes"):
        assert codec.decode(codec.encode({"error": "gone"})) == {"error": "gone"}
    assert input_codec(work).encode({"x": 1}) == {"x": 1}
    with pytest.raises(ConfigError, match="requires the field x"):
        input_codec(work).encode({"error": "gone"})


def test_an_ambiguous_union_only_warns_about_a_value_that_json_accepts():
    with pytest.warns(UserWarning, match="union"):
        assert repr(round_trip(int | Level, Level.LOW)) == "1"


def test_a_string_annotated_as_bytes_is_not_decoded_silently():
    with pytest.warns(UserWarning, match="Base64"):
        codec_for(bytes).encode("text")


def test_a_list_with_duplicates_is_not_turned_into_a_set():
    assert round_trip(set[int], [1, 1]) == [1, 1]


def test_a_codec_can_be_pickled_without_its_function():
    assert pickle.loads(pickle.dumps(codec_for(Tree[Point] | None))).decode({"value": {"x": 1}}) == Tree(Point(1))
    copy = pickle.loads(pickle.dumps(codec_for(dataclasses.make_dataclass("Local", ["x"]))))
    with pytest.warns(UserWarning, match="Local cannot be pickled"):
        assert copy.decode({"x": 1}) == {"x": 1}


# ------------------------------------------------------------------ dropped fields


@dataclass(frozen=True)
class Deletion:
    account: str


class Options(ModelDict):
    account: str


class Order(BaseModel):
    deletion: Deletion | None = Field(None, alias="Deletion")
    options: list[Options] = []
    city: str = Field("", validation_alias=AliasChoices("town", AliasPath("address", "city")))


class Migrated(BaseModel):
    name: str

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"name": data["account"]}


class Versioned(BaseModel):
    @pydantic.model_serializer
    def write(self):
        return {"version": 2}


@pydantic.dataclasses.dataclass(config={"extra": "allow"})
class OpenRecord:
    account: str


class Narrow(pydantic.BaseModel, extra="ignore"):
    options: Options | None = None
    pet: Dog | None = None


NEWER = {"account": "acme", "dry_run": True}


@pytest.mark.parametrize(
    ("annotation", "data", "lacking"),
    [
        (Deletion, NEWER, "Deletion"),
        (dict[int, frozenset[Deletion]], {"1": [NEWER]}, "Deletion"),
        (Tree[Point | Deletion], {"value": NEWER}, "Deletion"),
        (NamedTuple("Batch", [("first", Deletion)]), [NEWER], "Deletion"),
        (TypedDict("Job", {"first": Deletion}), {"first": NEWER}, "Deletion"),
        (pydantic.RootModel[list[Deletion]], [NEWER], "Deletion"),
        (Cat | Dog, {"kind": "dog", "dry_run": True}, "Dog"),
        (Checked, {"at": "2026-03-01", "dry_run": True}, "Checked"),
        (Order, {"Deletion": NEWER}, "Deletion"),
        (Order, {"options": [NEWER]}, "Options"),
        (Versioned, {"version": 2, "dry_run": True}, "Versioned"),
        (Order, {"town": "Oslo", "address": {"city": "Oslo"}}, None),
        (Aliased | Open, {"Both": "2026-03-01T12:00:00Z", "Read": 1}, None),
        (Deletion | dataclasses.make_dataclass("Newer", ["account", "dry_run"]), NEWER, None),
        (Event, {"at": "2026-03-01T12:00:00Z", "dry_run": True}, None),
        (Open, NEWER, None),
        (OpenRecord, NEWER, None),
        (Migrated, NEWER, None),
        (Narrow, NEWER | {"options": NEWER}, None),
        (Narrow, {"pet": {"kind": "dog", "dry_run": True}}, "Dog"),
    ],
    ids=lambda each: f"{each!r:.30}",
)
def test_a_dropped_field_is_reported_once_without_its_value(annotation, data, lacking, caplog, monkeypatch):
    monkeypatch.setattr(codec, "_reported", set())
    for _ in range(2):
        codec_for(annotation).decode(data)
    expected = [f"dropped the stored field 'dry_run', which {__name__}.{lacking} lacks"] if lacking else []
    assert [message.partition(";")[0] for message in caplog.messages] == expected
    with pytest.raises(ValidationError, match=f"{lacking} lacks the field 'dry_run'") if lacking else nullcontext():
        codec_for(annotation).decode(data, strict=True)


# ------------------------------------------------------------------ properties

JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=2), inner, max_size=3),
    max_leaves=6,
)
LEAVES = [
    (int, st.integers()),
    (str, st.text(max_size=4) | st.just(str(ID))),
    (bytes, st.binary(max_size=4)),
    (datetime, st.datetimes(timezones=st.sampled_from([None, UTC]))),
    (date, st.dates()),
    (time, st.times()),
    (timedelta, st.timedeltas()),
    (UUID, st.uuids()),
    (Decimal, st.decimals(allow_nan=False)),
    (Color, st.sampled_from(Color)),
    (Point, st.builds(Point, st.integers(), st.none() | st.dates())),
    (Twin, st.builds(Twin, st.integers())),
]


def annotations(unions):
    """Generate pairs of an annotation and a strategy for its values."""

    def extend(inner):
        leaves = st.sampled_from(LEAVES)
        forms = [
            inner.map(lambda a: (list[a[0]], st.lists(a[1], max_size=2))),
            inner.map(lambda a: (a[0] | None, st.none() | a[1])),
            inner.map(lambda a: (Tree[a[0]], st.builds(Tree, a[1]))),
            leaves.map(lambda a: (set[a[0]], st.sets(a[1], max_size=3))),
            st.tuples(inner, inner).map(lambda p: (tuple[p[0][0], p[1][0]], st.tuples(p[0][1], p[1][1]))),
            st.tuples(leaves, inner).map(
                lambda p: (dict[p[0][0], p[1][0]], st.dictionaries(p[0][1], p[1][1], max_size=2))
            ),
        ]
        if unions:
            forms += [st.tuples(inner, inner).map(lambda p: (p[0][0] | p[1][0], p[0][1] | p[1][1]))] * 4
        return st.one_of(forms)

    return st.recursive(st.sampled_from(LEAVES), extend, max_leaves=5)


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(annotations(unions=False), st.data())
def test_any_nesting_round_trips(pair, data):
    value = data.draw(pair[1])
    assert round_trip(pair[0], value) == value


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(annotations(unions=True), st.data())
def test_a_union_round_trips_or_is_reported(pair, data):
    value, codec = data.draw(pair[1]), codec_for(pair[0])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            encoded = codec.encode(value)
        except ConfigError as error:
            caught.append(error)
    assert caught or codec.decode(encoded) == value
    assert all("union" in str(each) for each in caught)


@pytest.mark.slow
@settings(deadline=None)
@given(JSON)
def test_json_passes_through_plain_wrong_and_unknown_annotations(value):
    for annotation in (
        Any,
        str,
        list[int],
        dict[str, float] | None,
        Literal["a"],
        socket.socket,
        "Missing[a.b]",
        "a b",
        5,
    ):
        assert repr(round_trip(annotation, value)) == repr(value)
    for annotation in (tuple[int, str], set[str], dict[int, str], tuple[int, ...] | dict[int, str]):
        assert codec_for(annotation).encode(value) == value
        codec_for(annotation).decode(value)

"""Whatever a program can observe of a value comes back, or the value is refused before it has an effect."""

import json
import random
import sys
from builtins import frozendict
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PureWindowsPath
from types import SimpleNamespace
from typing import Any, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, PrivateAttr

from runstate import ConfigError
from runstate._core.identity.fingerprints import fingerprint
from runstate._core.identity.keys import work_key
from runstate._core.values import tags
from runstate._core.values.codec import MESSAGE_DATA, PLAIN, input_codec, result_codec
from tests.tiers import seeds

BERLIN = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


class Address(BaseModel):
    street: str | None = None
    floor: int = 0


class Change(BaseModel):
    name: str | None = None
    is_active: bool = Field(True, alias="active")
    tags: list[str] = Field(default_factory=list)
    addresses: list[Address] = []


class Move(Address):
    notice: bool = False


class Stamped(BaseModel):
    kind: Literal["stamped"] = "stamped"
    id: UUID = Field(default_factory=uuid4)
    tags: list[str] = []


class Holder(BaseModel):
    item: Any = None
    content: bytes = b""
    _tenant: str = PrivateAttr("")


@dataclass(frozen=True)
class Pair:
    first: Any
    second: int = field(default=0)


def function(annotation):
    def work(value): ...

    work.__annotations__ = {"value": annotation, "return": annotation}
    return work


def stored(data):
    return json.loads(json.dumps(data, allow_nan=False))


def through_step(value, annotation=Any, deployed=None):
    data, types = stored(tags.split(result_codec(function(annotation), is_step=True).encode(value)))
    return result_codec(function(deployed or annotation), is_step=True).decode(tags.Tagged(data, types))


def through_job(value, annotation):
    return input_codec(function(annotation)).decode(stored(input_codec(function(annotation)).encode(value)))


def observe(value):
    """Return all that a program can see of a value, including what `==` ignores."""
    kind = type(value)
    if isinstance(value, BaseModel):
        return kind, sorted(value.model_fields_set), observe(dict(value))
    if is_dataclass(value):
        return kind, [observe(getattr(value, each.name)) for each in fields(value)]
    if isinstance(value, (dict, frozendict)):
        return kind, getattr(value, "default_factory", None), observe(list(value.items()))
    if isinstance(value, (set, frozenset)):
        return kind, sorted(repr(observe(each)) for each in value)
    if isinstance(value, (list, tuple, deque)):
        return kind, getattr(value, "maxlen", None), list(map(observe, value))
    return kind, repr(value)


# ------------------------------------------------------------------ properties

SCALARS = [
    None, True, 17, 2**70, 0.5, "", "text", "2026-03-01", "[3]", b"\xff\x00", b"text", Decimal("1.50"), UUID(int=7),
    datetime(2026, 3, 1, 12), datetime(2026, 3, 1, 12, 0, 0, 5, UTC), date(2026, 3, 2), time(9, 30),
    timedelta(days=-1, seconds=1), Path("a/b"),
]  # fmt: skip
ONLY_IN_STEPS = [BERLIN, float("inf"), Fraction(1, 3), 1 + 2j, PureWindowsPath("c:/a")]


def random_member(rng, depth):
    if depth and rng.random() < 0.3:
        return rng.choice([tuple, frozenset])(random_member(rng, depth - 1) for _ in range(rng.randrange(3)))
    return rng.choice(SCALARS + ONLY_IN_STEPS)


def random_builtin(rng, depth=3):
    size = rng.randrange(4)
    match rng.randrange(6) if depth else 0:
        case 0:
            return rng.choice([*SCALARS, *ONLY_IN_STEPS, float("nan"), bytearray(b"\xff")])
        case 1 | 2:
            kind = rng.choice([list, tuple, deque, lambda items: deque(items, 5)])
            return kind([random_builtin(rng, depth - 1) for _ in range(size)])
        case 3:
            return rng.choice([set, frozenset])(random_member(rng, 1) for _ in range(size))
    kind = rng.choice([dict, dict, frozendict, OrderedDict, Counter, lambda entries: defaultdict(list, entries)])
    keys = [random_member(rng, 0) for _ in range(size)] + [(random_member(rng, 1),)] * rng.randrange(2)
    return kind({key: random_builtin(rng, depth - 1) for key in keys})


def random_change(rng):
    addresses = [Address(**dict(rng.sample([("street", None), ("floor", 0)], rng.randrange(3))))]
    given = [("name", rng.choice([None, "new"])), ("active", True), ("tags", []), ("addresses", addresses)]
    return Change(**dict(rng.sample(given, rng.randrange(5))))


def random_annotated(rng, depth=3):
    """Return a value with an annotation that describes all of it."""
    if not depth or rng.random() < 0.2:
        value = random_change(rng) if rng.random() < 0.4 else rng.choice(SCALARS)
        return Path if isinstance(value, Path) else type(value), value
    kind, item = random_annotated(rng, depth - 1)
    key = rng.choice(SCALARS[:-1])
    return rng.choice(
        [
            (list[kind], [item]),
            (tuple[kind, int], (item, 1)),
            (deque[kind], deque([item])),
            (frozenset[type(key)], frozenset([key])),
            (dict[type(key), kind], {key: item}),
            (frozendict[str, kind], frozendict(a=item)),
            (defaultdict[str, list[kind]], defaultdict(list, a=[item])),
        ]
    )


@seeds(range(20), fast=2)
def test_a_step_returns_built_in_values_without_an_annotation(seed):
    rng = random.Random(seed)
    for _ in range(100):
        value = random_builtin(rng)
        assert observe(through_step(value)) == observe(value)
        assert observe(through_step(Pair(value), Pair)) == observe(Pair(value))


@seeds(range(20), fast=2)
def test_annotated_values_come_back_from_jobs_and_steps(seed):
    rng = random.Random(seed)
    for _ in range(50):
        annotation, value = random_annotated(rng)
        assert observe(through_job(value, annotation)) == observe(value)
        assert observe(through_step(value, annotation)) == observe(value)


# ------------------------------------------------------------------ steps


def test_the_record_of_a_step_keeps_readable_json_beside_its_tags():
    codec = result_codec(function(Any), is_step=True)
    assert codec.encode({"type": "tuple", "items": [1]}) == {"type": "tuple", "items": [1]}
    types = {"keys": [{"json": True}], "items": [{"type": "tuple", "items": [{"type": "date"}]}]}
    assert codec.encode({17: (date(2026, 3, 1),)}) == tags.Tagged({"17": ["2026-03-01"]}, {"python": types})
    assert codec.decode(tags.Tagged(["a"], {"typescript": [[[], "Set"]]})) == ["a"]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (UUID | str, UUID(int=7)),
        (Stamped, Stamped()),
        (Address | Move, Move()),
        (Holder, Holder(content=b"\xff", item=[b"text", (1, 2)])),
        (Holder, Holder(content=b"text", item={1: b"text", 2: {BERLIN}, 3: float("nan")})),
    ],
)
def test_tags_add_what_an_annotation_does_not_say(annotation, value):
    assert observe(through_step(value, annotation)) == observe(value)


@pytest.mark.parametrize(
    ("value", "deployed", "expected"),
    [
        ({1: b"text"}, dict[int, bytes], {1: b"text"}),
        ({(1, BERLIN)}, set[tuple[int, datetime]], {(1, BERLIN)}),
        ({"first": 1, "second": float("inf")}, Any, {"first": 1, "second": float("inf")}),
        (OrderedDict(first=1), Pair, Pair(1)),
    ],
)
def test_a_record_is_read_after_a_deploy_has_added_an_annotation(value, deployed, expected):
    assert observe(through_step(value, deployed=deployed)) == observe(expected)


# ------------------------------------------------------------------ inputs and results


def test_a_partial_update_has_only_its_set_fields_and_keeps_its_key():
    whole = {"name": "new", "active": True, "tags": [], "addresses": []}
    for codec in (input_codec(function(Change)), result_codec(function(Change)), PLAIN):
        assert codec.forms(Change(name="new")) == ({"name": "new"}, whole)


def test_unset_fields_that_a_receiver_cannot_fill_in_are_sent():
    value = Stamped()
    value.tags.append("late")
    assert through_job(value, Stamped) == value
    assert PLAIN.encode(value) == value.model_dump(mode="json")
    assert MESSAGE_DATA.encode(Address()) == {"street": None, "floor": 0}
    for annotation, data in [(dict, Address()), (Pair, Pair(Address()))]:
        with pytest.warns(UserWarning, match="JSON form"):
            assert "floor" in str(input_codec(function(annotation)).encode(data))


def with_tenant():
    value = Holder()
    value._tenant = "acme"
    return value


@pytest.mark.parametrize(
    ("annotation", "value", "loss"),
    [
        (datetime, BERLIN, "time zone Europe/Berlin"),
        (deque[int], deque([1], 5), "maxlen"),
        (Holder, with_tenant(), r"\$\._tenant"),
        (Address | Move, Move(floor=1), "unset fields would arrive as set"),
    ],
)
def test_a_loss_refuses_an_input_but_does_not_discard_a_result(annotation, value, loss):
    with pytest.raises(ConfigError, match=loss):
        through_job(value, annotation)
    with pytest.warns(UserWarning, match=loss):
        result_codec(function(annotation)).encode(value)
    with pytest.warns(UserWarning, match=loss):
        input_codec(function(annotation)).forms(value, accepts_losses=True)


@pytest.mark.slow
def test_a_reply_that_only_its_client_accepts_comes_back():
    from openai.types.chat import ChatCompletion

    class Turn(BaseModel):
        replies: list[ChatCompletion]

    choice = {"index": 0, "finish_reason": "eos", "message": {"role": "assistant", "content": "Nile"}}
    reply = ChatCompletion.model_construct(id="1", choices=[choice], service_tier="on_demand")
    reply._request_id = "request"
    for annotation, value in [(ChatCompletion | None, reply), (Turn, Turn(replies=[reply]))]:
        assert observe(through_step(value, annotation)) == observe(value)
        assert observe(through_job(value, annotation)) == observe(value)


class Integer:
    """Has what the SDK uses of `numpy.int64`."""

    dtype = SimpleNamespace(kind="i")

    def __int__(self):
        return 17


def test_the_scalars_of_numpy_are_plain_numbers(monkeypatch):
    monkeypatch.setitem(sys.modules, "numpy", SimpleNamespace(generic=Integer))
    assert through_step({Integer(): (Integer(),)}) == {17: (17,)}
    assert through_job(Holder(item=Integer()), Holder) == Holder(item=17)
    assert work_key("f", [Integer()]) == work_key("f", [17])
    assert fingerprint("f", None, [Pair(Integer())], {}) == fingerprint("f", None, [Pair(17)], {})


def test_a_frozendict_has_the_key_of_a_dict():
    assert work_key("f", [Pair(frozendict(a=1))]) == work_key("f", [Pair({"a": 1})])

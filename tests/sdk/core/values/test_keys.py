"""Work keys match the released client's, except for the large integers that it rounds."""

import dataclasses
import enum
import json
import math
import random
import runpy
import struct
import sys
from collections import namedtuple
from functools import reduce
from typing import Any

import pytest

from runstate import ConfigError, JobStatus
from runstate._core.identity.definitions import define
from runstate._core.identity.fingerprints import Fingerprint, fingerprint
from runstate._core.identity.keys import canonical_json, check_name, hash_args, js_number, work_key
from runstate._core.values.codec import result_codec
from tests.earlier_build import baseline_tree
from tests.sdk.support.fixtures import cases
from tests.sdk.support.released import answers, ours

VALUES: list[Any] = [
    None, True, False, 0, -0.0, 1, -1, 1.0, 1.5, 0.1 + 0.2, 1e21, 1e20, 123456789012345680000.0, 1e-6, 1e-7, 1.5e-7,
    5e-324, 1.7976931348623157e308, -2.5e-10, 2**53, 2**53 + 2, -(2**60), 10**18, 10**21, 10**22, 123456789.125,
    "", "plain", 'quote " back \\ slash /', "\b\f\n\r\t\x00\x1f\x7f\x80", "é ü ß 漢字", "\U0001f600", "\ud83d\ude00",
    "\ud83d", "\ude00\ud83d", "a\udfffb", "\u2028\u2029", [], [[]], (1, (2, 3)), {},
    {"b": 1, "a": [None, {"z": {}, "y": 0.5}]},
    {"\uffff": 1, "\U00010000": 2, "\ue000": 3, "a": 4}, {"\U0001f600": 2, "\udc00": 3},
    {"": 0, "0": 1, "10": 2, "9": 3},
    float("inf"), float("-inf"), float("nan"),
    1j, [object],
]  # fmt: skip


def random_value(rng: random.Random, depth: int = 0) -> Any:
    kind = rng.randrange(9 if depth < 4 else 6)
    match kind:
        case 0:
            return struct.unpack("<d", rng.randbytes(8))[0]
        case 1:
            return rng.choice([rng.randrange(-(10**6), 10**6), int(float(rng.randrange(-(2**70), 2**70)))])
        case 2:
            return rng.randrange(10**12) / 10 ** rng.randrange(12)
        case 3:
            points = [rng.choice([0x20, 0x7F, 0x7FF, 0xD7FF, 0xD800, 0xDBFF, 0xDC00, 0xDFFF, 0xE000, 0xFFFF, 0x10FFFF])]
            points += [rng.randrange(0x110000) for _ in range(rng.randrange(4))]
            return "".join(map(chr, points))
        case 4 | 5:
            return rng.choice([None, True, False, "", 0])
        case 6:
            return [random_value(rng, depth + 1) for _ in range(rng.randrange(4))]
        case 7:
            return tuple(random_value(rng, depth + 1) for _ in range(rng.randrange(3)))
        case _:
            return {
                "".join(chr(rng.randrange(0x110000)) for _ in range(rng.randrange(4))): random_value(rng, depth + 1)
                for _ in range(rng.randrange(5))
            }


@pytest.mark.slow
def test_values_are_written_as_the_released_client_writes_them() -> None:
    rng = random.Random(1)
    values = VALUES + [random_value(rng) for _ in range(1500)]
    theirs = answers("0.3.0", [("runstate.keys", "canonical_json", [value]) for value in values if value != [object]])
    values = [value for value in values if value != [object]]
    for value, said in zip(values, theirs, strict=True):
        assert ours(canonical_json, [value]) == said, repr(value)


class Color(enum.StrEnum):
    RED = "red"


class Size(enum.IntEnum):
    LARGE = 3


def nearly_plain(rng: random.Random, depth: int = 0) -> Any:
    """Return JSON data with ASCII names, in which a few values are ones that Python's own encoder writes wrongly."""
    kind = rng.randrange(6 if depth < 4 else 3)
    if kind == 0:
        edge = rng.choice([1e-4, 1e-6, 1.0, 2.0**52, 2.0**53, 1e16])
        odd = [math.nextafter(edge, 0), edge, -math.nextafter(edge, 1e30), 2**53 + rng.randrange(-1, 3)]
        return rng.choice([*odd, Color.RED, Size.LARGE, {1: 2}, {Color.RED: 1}, *VALUES, random_value(rng, depth)])
    if kind < 3:
        return rng.choice(["text", "é\n", "\ud83d", "\ude00", None, True, rng.randrange(100), rng.random()])
    items = [nearly_plain(rng, depth + 1) for _ in range(rng.randrange(4))]
    return items if kind == 3 else {chr(rng.randrange(128)) * rng.randrange(3): item for item in items}


@pytest.mark.slow
def test_plain_data_is_written_as_the_previous_release_wrote_it() -> None:
    previous = runpy.run_path(str(baseline_tree(4) / "sdk/runstate/keys.py"))["canonical_json"]
    rng = random.Random(2)
    values = [nearly_plain(rng) for _ in range(20_000)]
    values += [reduce(lambda inner, _: [inner], range(levels), 0.5) for levels in (15, 16, 17, 899, 900, 901)]
    for value in values:
        assert ours(canonical_json, [value]) == ours(previous, [value]), ascii(value)


@pytest.mark.slow
def test_numbers_are_formatted_like_the_released_client() -> None:
    rng = random.Random(7)
    floats = [struct.unpack("<d", rng.randbytes(8))[0] for _ in range(3000)]
    floats += [float(f"{rng.randrange(1, 10 ** rng.randrange(1, 17))}e{rng.randrange(-30, 30)}") for _ in range(3000)]
    floats = [number for number in floats if number == number and abs(number) != float("inf")]
    theirs = answers("0.3.0", [("runstate.keys", "js_number", [number]) for number in floats])
    for number, said in zip(floats, theirs, strict=True):
        assert ours(js_number, [number]) == said, number
        assert float(js_number(number)) == number


@pytest.mark.slow
def test_work_keys_match_the_released_client() -> None:
    calls: list[list[Any]] = [
        ["research", ["acme"]],
        ["research", [], None, {"company": "acme"}],
        ["research", ["acme"], None, {}],
        ["recherche é", [{"ü": [1.0, 2, None]}, "\ud83d\ude00"], None, {"b": 1, "a": 2.5e-7}],
        ["f", []],
    ]
    theirs = answers("0.3.0", [("runstate.keys", "work_key", call) for call in calls])
    assert [ours(work_key, call) for call in calls] == theirs
    assert work_key("f", [1], lambda x: f"no {x}") == "f:no 1"


@pytest.mark.parametrize("wrong", ["", "x" * 256, 5, None])
def test_custom_key_must_be_a_string_of_1_to_255_characters(wrong: object) -> None:
    with pytest.raises(ConfigError, match="1 to 255"):
        work_key("f", [], lambda: wrong)


def test_non_json_value_is_rejected_with_its_path() -> None:
    with pytest.raises(ConfigError, match=r"\$\[0\]\.a: .* of type complex"):
        canonical_json([{"a": 1j}])


def test_objects_are_encoded_as_their_fields() -> None:
    @dataclasses.dataclass
    class Point:
        y: int
        x: float

    class Model:
        model_fields = ("b", "a")

        def model_dump(self) -> dict[str, Any]:
            return {"b": 1, "a": Point(1, 2.0)}

    pair = namedtuple("pair", "left right")
    assert canonical_json(Point(1, 2.0)) == '{"x":2,"y":1}'
    assert canonical_json(Model()) == '{"a":{"x":2,"y":1},"b":1}'
    assert canonical_json(pair(1, 2)) == "[1,2]"


def test_rejects_a_value_that_contains_itself() -> None:
    loop: list[Any] = []
    loop.append(loop)
    depth = sys.getrecursionlimit()
    with pytest.raises(ConfigError, match="deep"):
        canonical_json(loop)
    assert sys.getrecursionlimit() == depth


def test_the_hash_is_of_the_canonical_text() -> None:
    # hashlib.sha256(b'["acme",{"a":1}]'), first 32 hex digits
    import hashlib

    assert hash_args(["acme", {"a": 1}]) == hashlib.sha256(b'["acme",{"a":1}]').hexdigest()[:32]
    assert json.loads(canonical_json("\ud83d\ude00")) == "\U0001f600"


def test_names_must_have_1_to_256_characters() -> None:
    assert check_name("x" * 256, "run") == "x" * 256
    for wrong in ("", "x" * 257, 5):
        with pytest.raises(ConfigError, match="run: must be a name of 1 to 256"):
            check_name(wrong, "run")


@pytest.mark.parametrize(("arguments", "digest"), cases("keys", "digests"))
def test_keys_match_fixed_vectors(arguments: list[Any], digest: str) -> None:
    assert work_key("f", arguments) == f"f:{digest}"


def test_values_match_their_canonical_text() -> None:
    for value, text in cases("keys", "canonical"):
        assert canonical_json(value) == text


def test_integers_that_no_double_holds_stay_distinct() -> None:
    numbers = [base + step for base in (2**53, 2**60, -(2**63), 10**21, 10**23, 10**400) for step in range(-600, 600)]
    assert len(set(map(canonical_json, numbers))) == len(numbers)
    with pytest.raises(ConfigError, match="too many digits"):
        canonical_json(10**5000)


def test_the_stored_parts_of_a_fingerprint_match_a_fixed_vector() -> None:
    namespace: dict[str, Any] = {"__name__": "news"}
    exec("def fetch(query, *, limit): ...", namespace)
    query = namedtuple("query", "topic", module="news")
    found = fingerprint("fetch", define(namespace["fetch"]), [query("é")], {"limit": 5})
    assert found.own_key("fetch:k") == "fetch:k#72e786131fef669f526a6da4b10f5eb6"
    assert Fingerprint.parse(found.text) == found
    assert not found.matches(Fingerprint.parse("from another client"))


def test_a_status_that_an_earlier_release_recorded_keeps_its_key_and_its_json():
    def read_status() -> JobStatus: ...

    recorded = {"id": "tsk_1", "state": "failed", "attempt": 1, "error": "a bug"}
    recorded |= dict.fromkeys(["partition", "delayed_until", "event"])
    codec = result_codec(read_status)
    status = codec.decode(recorded)
    assert (type(status), hash_args([status]), codec.encode(status)) == (JobStatus, hash_args([recorded]), recorded)

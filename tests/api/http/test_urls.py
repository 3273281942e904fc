"""Request targets and queries, decoded strictly."""

from __future__ import annotations

import pytest

from runstate_api.http.urls import parameters, segments, split_target
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError


@pytest.mark.parametrize(
    ("target", "path", "query"),
    [
        ("/a/b", "/a/b", ""),
        ("/a?x=1&y=2", "/a", "x=1&y=2"),
        ("/a?x=?", "/a", "x=?"),
        ("http://host:7070/a/b?x=1", "/a/b", "x=1"),
        ("http://host", "", ""),
        ("*", "*", ""),
        ("/", "/", ""),
    ],
)
def test_targets_are_split(target: str, path: str, query: str) -> None:
    assert split_target(target) == (path, query)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/a/b", ["a", "b"]),
        ("/a/b/", ["a", "b", ""]),
        ("/a%2Fb/c", ["a/b", "c"]),
        ("/a+b/c%2Bd", ["a+b", "c+d"]),
        ("/caf%C3%A9/%F0%9F%90%8C", ["café", "🐌"]),
        ("/%3A%25%2e", [":%."]),
        ("/%00", ["\0"]),
        ("/caf\u00e9", ["café"]),
    ],
)
def test_segments_are_decoded_one_by_one(path: str, expected: list[str]) -> None:
    assert segments(path) == expected


@pytest.mark.parametrize("path", ["/a%", "/%2", "/%zz", "/%ff", "/%ed%a0%80", "/\udcff"])
def test_invalid_segment_encoding_is_rejected(path: str) -> None:
    with pytest.raises(ApiError) as refused:
        segments(path)
    assert refused.value.error is VALIDATION_FAILED
    assert refused.value.message.startswith("path: ")


def test_parameters_are_decoded() -> None:
    assert parameters("a=1&b=x+y%2B%26&c=&d&&e==") == {"a": "1", "b": "x y+&", "c": "", "d": "", "e": "="}
    assert parameters("") == {}


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("a=1&a=1", "a: given twice in the query"),
        (f"{'x' * 5000}=1&{'x' * 5000}=1", f"{'x' * 100}: given twice in the query"),
        ("a=%f", "a: % must be followed by two hexadecimal digits; write a literal % as %25"),
        ("a=%ff", "a: is not valid UTF-8 after percent-decoding"),
        ("%=1", "query: % must be followed by two hexadecimal digits; write a literal % as %25"),
    ],
)
def test_duplicate_or_badly_encoded_parameters_are_rejected(query: str, message: str) -> None:
    with pytest.raises(ApiError) as refused:
        parameters(query)
    assert refused.value.message == message

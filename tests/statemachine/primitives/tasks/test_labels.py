"""Labels are short, printable and distinct, whatever the input."""

from __future__ import annotations

import json
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET

from runstate_statemachine.primitives.tasks.labels import LENGTH_MAX, WINDOW_BYTES, choose


@pytest.mark.parametrize(
    ("payload", "label"),
    [
        (rb'"https:\/\/example.com/a"', "https://example.com/a"),
        (b'{\n  "url": "a",\n  "depth": 2\n}', '{ "url": "a", "depth": 2 }'),
        (rb'"gr\u00fc\u00df \ud83d\ude00"', "grüß 😀"),
        (rb'"a\nb\u001b[31m\u202ec\ud800d"', "a b [31m c d"),
        (rb'"C:\\new\\u0041"', r"C:\new\u0041"),
        (b"1e999", "1e999"),
        (b"null", UNSET),
        (b'" "', UNSET),
    ],
)
def test_a_short_input_is_shown_on_one_line(payload, label):
    assert choose(None, payload) == label


def test_a_given_label_wins_unless_it_is_blank():
    assert choose("page\t7\n", b"1") == "page 7"
    assert choose("\n", b"1") == "1"


@pytest.mark.parametrize("length", [LENGTH_MAX, 60_000])
def test_long_inputs_get_distinct_labels(length):
    filler = "x" * length
    ends = [choose(None, f'"https://example.com/{filler}/page/{n}"'.encode()) for n in range(200)]
    assert all(one.startswith("https://example.com/") and one.endswith(f"/page/{n}") for n, one in enumerate(ends))
    assert len({choose(None, f'"{filler}{n}{filler}"'.encode()) for n in range(200)}) == 200


@pytest.mark.parametrize("ensure_ascii", [True, False])
@pytest.mark.parametrize("padding", [0, WINDOW_BYTES - 25])
def test_no_character_is_split_at_the_edge_of_a_window(ensure_ascii, padding):
    for shift in range(12):
        blanks = " " * (padding + shift)
        label = choose(None, json.dumps(blanks + "😀" * 2_000 + blanks, ensure_ascii=ensure_ascii).encode())
        head, _, tail = label.split("…")
        assert set(head + tail) <= {"😀"}


@given(st.text(), st.integers(1, 400), st.booleans())
def test_any_label_is_short_and_printable(text, times, ensure_ascii):
    label = choose(None, json.dumps([text * times], ensure_ascii=ensure_ascii).encode())
    assert len(label) <= LENGTH_MAX
    assert not {unicodedata.category(char) for char in label} & {"Cc", "Cs", "Zl", "Zp"}

"""Plain text tables."""

from runstate_api.cli.core.table import display_width, sanitize, table, truncate


def test_columns_are_as_wide_as_their_widest_cell() -> None:
    shown = table(("NODE", "LAG", "ADDRESS"), [("n1", None, "http://a"), ("node-2", 12_345, "")])
    assert shown.split("\n") == [
        "NODE    LAG    ADDRESS",
        "n1      -      http://a",
        "node-2  12345",
    ]


def test_invisible_characters_are_spelled_out_unless_a_script_needs_them() -> None:
    hidden = "1\u200b5 a\u200db\xad\ufeff\u3164\U000e0041 é\u200c\u200c"
    assert sanitize(hidden) == r"1\u200b5 a\u200db\u00ad\ufeff\u3164\udb40\udc41 " + "é\u200c" + r"\u200c"
    needed = "👩\u200d💻 🏳\ufe0f\u200d🌈 می\u200cخوانم 15\u00a0€"
    assert sanitize(needed) == needed


def test_empty_table_has_headings() -> None:
    assert table(("A", "B"), []) == "A  B"


def test_widest_truncatable_column_is_shortened() -> None:
    rows = [("tsk_00000000000000000001", "a key that goes on and on", "w1")]
    shown = table(("ID", "KEY", "HOLDER"), rows, width=45, cut=("KEY", "HOLDER"))
    assert shown.split("\n")[1] == "tsk_00000000000000000001  a key t… on  w1"
    assert max(map(len, shown.split("\n"))) <= 45
    narrow = table(("ID", "KEY", "HOLDER"), rows, width=10, cut=("KEY", "HOLDER"))
    assert "tsk_00000000000000000001  a k…on  w1" in narrow


def test_the_last_column_is_cut_at_its_end_and_wide_characters_count_twice() -> None:
    shown = table(("KEY", "ERROR"), [("鍵" * 20, "no such file")], width=21, cut=("KEY", "ERROR"))
    assert shown.split("\n")[1] == "鍵鍵鍵…鍵  no such f…"
    assert display_width(shown.split("\n")[1]) <= 21


def test_wide_characters_take_two_columns_and_marks_none() -> None:
    shown = table(("A", "B"), [("鍵", "x"), ("e\N{COMBINING ACUTE ACCENT}", "y")]).split("\n")
    assert shown == ["A   B", "鍵  x", "e\N{COMBINING ACUTE ACCENT}   y"]
    assert truncate("鍵鍵鍵", 4) == "鍵…"


def test_control_characters_are_replaced() -> None:
    shown = table(("KEY",), [("a\x1b[2J\r\nb\N{RIGHT-TO-LEFT OVERRIDE}c",)])
    assert shown == "KEY\na�[2J��b�c"

"""A file as people save it gives the rows of a clean one, or an error that names the cause."""

import pytest

from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.map.reading import read_rows

CLEAN = 'id,text\n007,"Café, then\nhome"\n-2,\n'
SEMICOLONS = 'id;text\n007;"Café, then\nhome"\n-2;\n'
LINES = '{"id": "007", "text": "Café, then\\nhome"}\n{"id": "-2", "text": ""}\n'
ROWS = [{"id": "007", "text": "Café, then\nhome"}, {"id": "-2", "text": ""}]


def read(folder, name, content, **options):
    (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return list(read_rows(folder / name, **options))


@pytest.mark.parametrize(
    ("name", "content", "options"),
    [
        ("clean.csv", CLEAN, {}),
        ("MARK.CSV", '\ufeff"id"' + CLEAN.removeprefix("id"), {}),
        ("windows.csv", CLEAN.replace("\n", "\r\n"), {}),
        ("mac.csv", CLEAN.replace("\n", "\r").rstrip(), {}),
        ("empty-rows.csv", f"\n,\n{CLEAN} \n,\n", {}),
        ("empty-columns.csv", ', id ,text,\n,007,"Café, then\nhome",\n,-2,,,\n', {}),
        ("tabs.tsv", SEMICOLONS.replace(";", "\t"), {}),
        ("semicolons.csv", SEMICOLONS, {"delimiter": ";"}),
        ("title.csv", f'"Reviews\nMarch,\n{CLEAN}', {"skip_lines": 2}),
        ("ansi.csv", CLEAN.encode("cp1252"), {"encoding": "cp1252"}),
        ("windows.jsonl", "\ufeff" + LINES.replace("\n", "\r\n\r\n"), {}),
    ],
)
def test_file_gives_the_rows_of_a_clean_one(tmp_path, name, content, options):
    assert read(tmp_path, name, content, **options) == ROWS


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("semicolons.csv", "id;price, EUR\n1;2,5\n", "line 1 contains ';'.* --delimiter ';'"),
        ("tabs.csv", "id\ttext\n1\tfine\n", "--delimiter tab"),
        ("quoted.csv", '"id";"text"\n', "line 1 .* --delimiter"),
        ("title.csv", f"Reviews\n\n{CLEAN}", "line 3 has a cell in column 2.* --skip-lines"),
        ("padded-title.csv", f"Reviews,\n{CLEAN}", "--skip-lines"),
        ("title-and-semicolons.csv", "Reviews\nid;text\n1;fine\n", "line 2 contains ';'"),
        ("spaces.csv", "id, text\n1, fine\n", "line 1 has a space after each separator"),
        ("twice.csv", "id,text,id \n1,2,3\n", "several columns named 'id'"),
        ("unnamed.csv", ",text\n0,fine\n", "column 1, which has no name"),
        ("long.csv", f"{CLEAN}3,good, cheap\n", "line 5 has a cell in column 3"),
        ("short.csv", f"{CLEAN}Total\n", "line 5 has fewer cells"),
        ("joined.csv", f"{CLEAN}\ufeff{CLEAN}", "line 5 repeats the header"),
        ("quote.csv", f'{CLEAN}3,"open\n4,lost\n', "line 5 has a misplaced or unclosed quote"),
        ("ansi.csv", CLEAN.encode("cp1252"), "not utf-8 text.* --encoding"),
        ("wide.csv", "id,text\n1,fine\n".encode("utf-16-le"), "not utf-8 text"),
        ("book.xlsx", b"PK\3\4", 'save it as "CSV UTF-8"'),
        ("indented.jsonl", '{\n  "id": 1\n}\n', "line 1 is not one JSON value"),
        ("nan.jsonl", '{}\n{"id": NaN}\n', "line 2 .* write null"),
        ("array.jsonl", '[{"id": 1}, {"id": 2}]', "line 1 is an array"),
    ],
)
def test_file_that_could_be_misread_is_refused(tmp_path, name, content, message):
    with pytest.raises(CommandError, match=message):
        read(tmp_path, name, content)


def test_cell_can_be_a_whole_document(tmp_path):
    assert read(tmp_path, "pages.csv", "page\n" + "x" * 200_000) == [{"page": "x" * 200_000}]

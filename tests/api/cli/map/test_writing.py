"""What the output of `runstate map` contains, and which files it replaces."""

import json

import pytest

from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.map.reading import read_rows
from runstate_api.cli.map.writing import open_output


def write(path, *results, batch="@acme/v1", delimiter=None, total=100):
    with open_output(path, batch, ["input.result"], delimiter, total) as write_row:
        for index, result in enumerate(results):
            write_row({"index": index, "input": {"result": "=A1"}, "result": result, "error": None, "job": "tsk_1"})


def test_formulas_stay_text_and_numbers_stay_numbers(tmp_path):
    formulas = ["=1+1", "-1+1", "+A1", "@SUM(A1)", "\t=1"]
    write(tmp_path / "out.csv", *formulas, -2, "-2.5e3", "-1,5", {"ok": True}, None, delimiter=";")
    rows = list(read_rows(tmp_path / "out.csv", ";"))
    escaped = [f"'{formula}" for formula in formulas]
    assert [row["result"] for row in rows] == [*escaped, "-2", "-2.5e3", "-1,5", '{"ok": true}', ""]
    assert rows[0]["input.result"] == "'=A1"


def test_json_lines_keep_every_value(tmp_path):
    write(tmp_path / "out.jsonl", "=1+1 é \ud83d")
    row = json.loads((tmp_path / "out.jsonl").read_text())
    assert (row["input"], row["result"]) == ({"result": "=A1"}, "=1+1 é \ud83d")


@pytest.mark.parametrize("name", ["out.csv", "out.tsv", "out.jsonl"])
def test_only_the_same_batch_replaces_an_output_and_only_once_it_has_as_many_rows(tmp_path, name):
    write(path := tmp_path / name, "a", "b", "c")
    path.write_bytes(before := path.read_bytes()[:-5])
    with pytest.raises(CommandError, match="not the output of batch 'other'"):
        write(path, "c", batch="other")
    write(path, "d")
    assert path.read_bytes() == before
    write(path, *"defg")
    assert [row["result"] for row in read_rows(path)] == list("defg")
    write(path, "h", total=1)
    assert [row["result"] for row in read_rows(path)] == ["h"]


@pytest.mark.parametrize("content", [b"notes\n", b"id,batch\n1,@acme/v1\n", b"\xff\xfe"])
def test_unrelated_file_is_kept(tmp_path, content):
    (path := tmp_path / "out.csv").write_bytes(content)
    with pytest.raises(CommandError, match="choose another --output"):
        write(path, "a")
    assert path.read_bytes() == content


def test_two_commands_cannot_write_one_file(tmp_path):
    with open_output(tmp_path / "out.csv", "v1", [], None, 1), pytest.raises(CommandError, match="another command"):
        write(tmp_path / "out.csv", "a")

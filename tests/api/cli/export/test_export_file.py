"""Truncated exports are rejected before anything is created, and harmless changes to the file are accepted."""

import asyncio
import json
import os
from pathlib import Path

import msgspec
import pytest

from runstate_api.cli import main
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.export_file import check_export, read_lines
from runstate_api.cli.export.exporter import lines
from runstate_api.cli.export.line_importer import LineImporter
from tests.api.support.server import OPERATOR_KEY, served

HEAD = {"type": "space", "format": 1, "id": "spc_1", "name": "Größe", "settings": {}, "takenAt": "2026-01-01T00:00:00Z"}
CONTENTS = [
    {"type": "mailbox", "id": "mbx_1", "name": "pages"},
    {"type": "run", "id": "scp_1", "name": "nächtlich", "shared": True},
    {"type": "mailboxSettings", "mailboxId": "mbx_1", "maxAttempts": 5},
    {"type": "once", "scopeId": "scp_1", "key": "k", "state": "DONE", "result": [1.5, True, None, "ü"]},
]


def text(*rows):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


WHOLE = text(HEAD | {"lines": 5}, *CONTENTS)


def check(file: Path, content: bytes):
    file.write_bytes(content)
    return check_export(file, LineImporter.CREATORS).head


def test_a_cut_at_any_byte_is_reported_as_truncation(tmp_path):
    content = WHOLE.encode()
    for size in range(1, len(content) - 1):
        with pytest.raises(CommandError, match=r"is truncated.*Nothing was imported. Copy the file again"):
            check(tmp_path / "export", content[:size])


def test_an_added_line_is_rejected(tmp_path):
    with pytest.raises(CommandError, match=r'was modified: it has 6 lines, but was exported with 5.*set "lines" to 6'):
        check(tmp_path / "export", (WHOLE + text(CONTENTS[-1])).encode())


def test_an_export_without_a_count_must_have_the_settings_of_its_queues(tmp_path):
    with pytest.raises(CommandError, match="is truncated: it ends before the settings of the queue 'pages'"):
        check(tmp_path / "export", text(HEAD, *CONTENTS[:2]).encode())


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(f"{WHOLE}\n".encode(), id="trailing blank line"),
        pytest.param(WHOLE.replace("\n", "\n \n").encode(), id="blank lines"),
        pytest.param(f"{WHOLE}\n".replace("\n", "\r\n").encode(), id="CRLF"),
        pytest.param(WHOLE.rstrip().encode(), id="no final newline"),
        pytest.param(WHOLE.encode("utf-8-sig"), id="BOM"),
    ],
)
def test_a_file_saved_by_another_tool_has_the_same_lines(tmp_path, content):
    assert check(tmp_path / "export", content)["name"] == "Größe"
    read = [json.loads(msgspec.json.encode(line)) for _, line in read_lines(tmp_path / "export")]
    assert read[1:] == CONTENTS


@served
async def test_import_creates_nothing_from_a_truncated_file_and_warns_without_a_count(
    api, tmp_path, monkeypatch, capsys
):
    await api.run("nightly")
    head, run = lines(api.replica.machine, api.space, "cls_memory", HEAD["takenAt"])
    monkeypatch.setenv("RUNSTATE_OPERATOR_KEY", OPERATOR_KEY)

    async def import_(name, content):
        (tmp_path / name).write_text(content)
        status = await asyncio.to_thread(main, ["space", "import", str(tmp_path / name), "--endpoints", api.url])
        return status, capsys.readouterr().err, len((await api.operate("GET", "/spaces"))["spaces"])

    status, error, spaces = await import_("cut", text(head))
    assert (status, spaces, os.listdir(tmp_path)) == (70, 1, ["cut"])
    assert "is truncated: it has 1 line, but was exported with 2" in error
    assert await import_("whole", text(head, run) + "\n") == (0, "", 2)
    del head["lines"]
    status, warning, spaces = await import_("earlier", text(head, run))
    assert (status, spaces) == (0, 3)
    assert "lines missing from its end cannot be detected" in warning

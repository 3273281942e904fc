"""Write the results of a batch as CSV or JSON Lines.

The cluster has every finished row, so each run of the command writes the file anew instead of repairing it. Each row
names its batch, which tells this batch's output from a file that must not be replaced. A dry run or an interrupted one
must not shrink the file, so its rows wait in a temporary file until they are as many as the earlier ones.
"""

import csv
import fcntl
import io
import json
import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.messages import report
from runstate_api.cli.map.reading import default_delimiter, read_rows

COPY_BYTES = 1 << 20
_FORMULA = re.compile(r"\s*[-+=@]")
_NUMBER = re.compile(r"\s*[-+][0-9.,]+([eE][-+]?[0-9]+)?%?\s*")


def input_cells(input: Any) -> dict[str, Any]:
    """Return an input by its columns in a table. Their prefix keeps them apart from the other columns."""
    return {f"input.{name}": cell for name, cell in input.items()} if isinstance(input, dict) else {"input": input}


@contextmanager
def open_output(
    path: Path, batch: str, input_columns: Iterable[str], delimiter: str | None, total: int
) -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """Yield a function that writes one row. An earlier output stays until as many rows are written, or all `total`."""
    default = default_delimiter(path)
    delimiter = (delimiter or default) if default == "," else default
    columns = ["index", *(input_columns if delimiter else ["input"]), "result", "error", "job", "batch"]
    written = 0

    def write(row: Mapping[str, Any]) -> None:
        nonlocal written
        fields = {**row, "batch": batch}
        if delimiter is None:
            text = json.dumps(fields, ensure_ascii=False) + "\n"
        else:
            fields |= input_cells(row["input"])
            header = "" if written else "\ufeff" + _line(columns, delimiter)  # Excel needs the mark to read UTF-8
            text = header + _line([fields.get(column) for column in columns], delimiter)
        data = text.encode(errors="backslashreplace")
        written += 1
        if written > needed:
            _append(file, data)
            return
        waiting.write(data)
        if written == needed:
            waiting.seek(0)
            file.truncate(0)
            while lines := waiting.readlines(COPY_BYTES):
                _append(file, b"".join(lines))

    with path.open("ab", buffering=0) as file, tempfile.TemporaryFile() as waiting:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(f"another command is writing {path}. Wait for it, or stop it.") from None
        earlier = _count_rows(path, batch, columns, delimiter)
        if os.fstat(file.fileno()).st_size and not earlier:
            remedy = "Delete it, or choose another --output."
            raise CommandError(f"{path} exists, and is not the output of batch {batch!r}. {remedy}", EXIT_USAGE)
        needed = min(earlier, total)
        try:
            yield write
        finally:
            if written < needed:
                report(f"{path} is unchanged, because it has {earlier} rows, and this run has only {written}")


def _count_rows(path: Path, batch: str, columns: list[str], delimiter: str | None) -> int:
    """Return the number of rows at the start of a file that are this batch's output."""
    count = 0
    with suppress(CommandError), closing(read_rows(path, delimiter)) as rows:
        for row in rows:
            if not (isinstance(row, dict) and list(row) == columns and row["batch"] in (batch, _cell(batch))):
                break
            count += 1
    return count


def _append(file: io.FileIO, data: bytes) -> None:
    size = os.fstat(file.fileno()).st_size
    if file.write(data) < len(data):  # one system call, so that no signal falls within a row
        file.truncate(size)
        raise CommandError(f"failed to write {file.name}: the disk is full. Make room, and run the command again.")


def _line(values: Sequence[Any], delimiter: str) -> str:
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerow(map(_cell, values))
    return text.getvalue()


def _cell(value: Any) -> str:
    """Return a cell's text. An apostrophe keeps a spreadsheet from running it as a formula."""
    if not isinstance(value, str):
        return "" if value is None else json.dumps(value, ensure_ascii=False)
    return f"'{value}" if _FORMULA.match(value) and not _NUMBER.fullmatch(value) else value

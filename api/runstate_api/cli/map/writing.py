"""Write the results of a batch as CSV or JSON Lines.

The cluster has every finished row, so each run of the command writes the file anew instead of repairing it. Each row
names its batch, which tells this batch's output from a file that must not be replaced.
"""

import csv
import fcntl
import io
import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.map.reading import default_delimiter, read_rows

_FORMULA = re.compile(r"\s*[-+=@]")
_NUMBER = re.compile(r"\s*[-+][0-9.,]+([eE][-+]?[0-9]+)?%?\s*")


def input_cells(input: Any) -> dict[str, Any]:
    """Return an input by its columns in a table. Their prefix keeps them apart from the other columns."""
    return {f"input.{name}": cell for name, cell in input.items()} if isinstance(input, dict) else {"input": input}


@contextmanager
def open_output(
    path: Path, batch: str, input_columns: Iterable[str], delimiter: str | None
) -> Iterator[Callable[[Mapping[str, Any]], None]]:
    """Yield a function that writes one row. An earlier output stays until the first call."""
    default = default_delimiter(path)
    delimiter = (delimiter or default) if default == "," else default
    columns = ["index", *(input_columns if delimiter else ["input"]), "result", "error", "job", "batch"]
    size = 0

    def write(row: Mapping[str, Any]) -> None:
        nonlocal size
        fields = {**row, "batch": batch}
        if delimiter is None:
            text = json.dumps(fields, ensure_ascii=False) + "\n"
        else:
            fields |= input_cells(row["input"])
            header = "" if size else "\ufeff" + _line(columns, delimiter)  # Excel needs the mark to read UTF-8
            text = header + _line([fields.get(column) for column in columns], delimiter)
        data = text.encode(errors="backslashreplace")
        if not size:
            file.truncate(0)
        if file.write(data) < len(data):  # one system call, so that no signal falls within a row
            file.truncate(size)
            raise CommandError(f"failed to write {path}: the disk is full. Make room, and run the command again.")
        size += len(data)

    with path.open("ab", buffering=0) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(f"another command is writing {path}. Wait for it, or stop it.") from None
        if os.fstat(file.fileno()).st_size and not _is_output(path, batch, columns, delimiter):
            remedy = "Delete it, or choose another --output."
            raise CommandError(f"{path} exists, and is not the output of batch {batch!r}. {remedy}", EXIT_USAGE)
        yield write


def _is_output(path: Path, batch: str, columns: list[str], delimiter: str | None) -> bool:
    with suppress(CommandError), closing(read_rows(path, delimiter)) as rows:
        row = next(rows, None)
        return isinstance(row, dict) and list(row) == columns and row["batch"] in (batch, _cell(batch))
    return False


def _line(values: Sequence[Any], delimiter: str) -> str:
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerow(map(_cell, values))
    return text.getvalue()


def _cell(value: Any) -> str:
    """Return a cell's text. An apostrophe keeps a spreadsheet from running it as a formula."""
    if not isinstance(value, str):
        return "" if value is None else json.dumps(value, ensure_ascii=False)
    return f"'{value}" if _FORMULA.match(value) and not _NUMBER.fullmatch(value) else value

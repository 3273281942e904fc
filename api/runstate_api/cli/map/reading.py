"""Read the rows of a CSV or JSON Lines file. What could be misread is an error that names its line and the remedy."""

import csv
import json
import sys
from collections.abc import Generator, Iterable, Iterator
from itertools import chain, islice, zip_longest
from pathlib import Path
from typing import Any, NoReturn

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

_DELIMITERS = {".csv": ",", ".tsv": "\t", ".jsonl": None, ".ndjson": None}
_SEPARATORS = {",": "','", ";": "';'", "\t": "tab", "|": "'|'"}  # with their spelling in a shell
_TITLE = "If a title is above the header, pass --skip-lines."
_ENCODING = 'Save it as "CSV UTF-8", or pass --encoding, such as cp1252 or utf-16.'


def default_delimiter(path: Path) -> str | None:
    """Return the separator that a file's name implies, or None for JSON Lines."""
    if path.suffix.lower() not in _DELIMITERS:
        remedy = 'Use .csv, .tsv or .jsonl. In a spreadsheet, save it as "CSV UTF-8".'
        raise CommandError(f"{path} has an unsupported file type. {remedy}", EXIT_USAGE)
    return _DELIMITERS[path.suffix.lower()]


def read_rows(path: Path, delimiter: str | None = None, encoding: str = "utf-8", skip_lines: int = 0) -> Generator[Any]:
    """Yield a file's rows, without the empty ones. Line ends become "\\n", also within a cell."""
    default = default_delimiter(path)
    try:
        with path.open(encoding=encoding) as file:
            # Skipped lines become empty ones, so that the others keep their numbers.
            lines = (line.removeprefix("\ufeff") if at >= skip_lines else "\n" for at, line in enumerate(file))
            yield from _values(lines) if default is None else _table(lines, delimiter, default)
    except UnicodeError:
        raise CommandError(f"{path} is not {encoding} text. {_ENCODING}", EXIT_USAGE) from None
    except (OSError, LookupError, ValueError) as error:
        raise CommandError(f"failed to read {path}: {error}", EXIT_USAGE) from None


def _values(lines: Iterable[str]) -> Iterator[Any]:
    for number, line in enumerate(lines, 1):
        if not line.strip():
            continue
        try:
            value = json.loads(line, parse_constant=_refuse_constant)
        except ValueError as error:
            raise ValueError(f"line {number} is not one JSON value: {getattr(error, 'msg', error)}") from None
        if isinstance(value, list):
            raise ValueError(f"line {number} is an array. Put each row on a line of its own, as an object.")
        yield value


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON, so write null")


def _table(lines: Iterable[str], delimiter: str | None, default: str) -> Iterator[dict[str, str]]:
    records = _records(lines, delimiter or default)
    if not (top := list(islice(records, 2))):
        return
    header_line, header = top[0]
    if "\0" in "".join(header):  # UTF-16 can be valid as UTF-8
        raise UnicodeError
    if delimiter is None:
        _check_separator(top if len(header) == 1 else top[:1], default)  # a single cell may be a title
    if {name[:1] for name in header[1:]} == {" "}:
        raise ValueError(f"line {header_line} has a space after each separator. Remove those spaces from all lines.")
    names = [name.strip() for name in header]
    if repeated := [name for name in names if name and names.count(name) > 1]:
        raise ValueError(f"the header in line {header_line} has several columns named {repeated[0]!r}. Rename one.")
    for number, cells in chain(top[1:], records):
        if cells == header:
            raise ValueError(f"line {number} repeats the header. Delete it.")
        if any(names[len(cells) :]):
            raise ValueError(f"line {number} has fewer cells than the header in line {header_line}. {_TITLE}")
        for column, (name, cell) in enumerate(zip_longest(names, cells, fillvalue=""), 1):
            if cell.strip() and not name:
                raise ValueError(
                    f"line {number} has a cell in column {column}, which has no name in line {header_line}. Name the "
                    f"column, or put quotes around a cell that contains the separator. {_TITLE}"
                )
        yield {name: cell for name, cell in zip(names, cells, strict=False) if name}


def _records(lines: Iterable[str], delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the cells of each row that has any text, with the number of its first line."""
    csv.field_size_limit(sys.maxsize)
    reader = csv.reader(lines, delimiter=delimiter, strict=True)
    number = 1
    try:
        for cells in reader:
            if "".join(cells).strip():
                yield number, cells
            number = reader.line_num + 1
    except csv.Error as error:
        remedy = "If its cells have another separator, pass --delimiter."
        raise ValueError(f"the row in line {number} has a misplaced or unclosed quote ({error}). {remedy}") from None


def _check_separator(records: Iterable[tuple[int, list[str]]], default: str) -> None:
    for number, cells in records:
        for separator, spelling in _SEPARATORS.items():
            if separator != default and separator in "".join(cells):
                raise ValueError(
                    f"line {number} contains {spelling}. If that separates the cells, pass --delimiter {spelling}, "
                    f"and otherwise --delimiter {_SEPARATORS[default]}."
                )

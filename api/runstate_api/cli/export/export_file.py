"""Read an export file, and check that it is complete before anything is imported.

The first line of an export gives its format and the number of lines. The oldest exports have no such count. For those,
a cut is detected only inside a line, or between a queue and its settings.

Each format only adds lines and fields to the one before it, so one reader serves them all.
"""

import json
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import msgspec

from runstate_api.cli.core.errors import CommandError
from runstate_cluster.runtime.text_files import NOT_UTF_8
from runstate_statemachine.schema.plurals import pluralize

FORMAT = 9  # which the exporter writes
FORMATS = (1, 2, 3, 4, 5, 7, 8, FORMAT)
LINE_CHARACTERS_MAX = 1 << 20
HEAD = {"id", "name", "settings", "takenAt"}
NAMES = ("type", "id", "name")  # fields that must be strings
REFERENCES = ("scopeId", "parentId", "mailboxId", "groupId", "taskId")  # fields that hold the ID of an earlier line
REMEMBERED = ("run", "mailbox", "timer", "schedule", "group")
REFERRED_TO = ("groupId", "hasHistory", "hasCost", "hasFork")  # fields of a task whose ID a later line can hold
LIMIT_FIELDS = {"quota": "unitsLimit", "pool": "units", "mailboxSettings": "backlogLimit"}  # by line type
OWN_RUN = "import-of-a-space"
# These are passed through as raw JSON, because parsing numbers can lose digits.
PAYLOADS = ("payload", "result", "outcome", "messages", "question", "input")
COPY_AGAIN = "Nothing was imported. Copy the file again, or repeat `runstate space export`"

Line = dict[str, Any]


def is_remembered(line: Line) -> bool:
    """Return whether an import keeps the line's ID. There can be millions of other lines."""
    return line["type"] in REMEMBERED or (line["type"] == "task" and not line.keys().isdisjoint(REFERRED_TO))


def read_lines(file: Path) -> Iterator[tuple[int, Line]]:
    """Yield each line that is not blank, with its number in the file. Raises CommandError."""
    number, text = 0, "\n"
    try:
        with file.open(encoding="utf-8-sig") as source:
            while text := source.readline(LINE_CHARACTERS_MAX):
                number += 1
                if text.strip():
                    yield number, _parse(text)
    except OSError as error:
        raise CommandError(f"failed to read {file}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        if error.reason == "unexpected end of data":
            raise CommandError(f"{file} is truncated: it ends inside a character. {COPY_AGAIN}") from None
        raise CommandError(f"failed to read {file}: it {NOT_UTF_8}") from None
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        if _is_cut_off(text, error):
            raise CommandError(f"{file} is truncated: it ends inside line {number}. {COPY_AGAIN}") from None
        raise CommandError(
            f"failed to parse line {number} of {file}: {error}. Each line of an export is one JSON object. {COPY_AGAIN}"
        ) from None


class Export(msgspec.Struct, frozen=True):
    """A checked export.

    Attributes:
        head: Its first line.
        count: Its number of lines.
        limits: The limit of each quota, pool and queue that has one, as a request body, by line type and name.
        own_run: A name for the importer's own run that no run or timer of the export has.
        retried: The IDs of the members whose successors it has.
    """

    head: Line
    count: int
    limits: dict[tuple[str, str], Line]
    own_run: str
    retried: frozenset[str] = frozenset()


def check_export(file: Path, types: Collection[str]) -> Export:
    """Read and check the whole file. `types` are the types that the other lines may have.

    Raises:
        CommandError: The file is not an export, is incomplete, or has a line that cannot be imported.
    """
    lines = read_lines(file)
    _, head = next(lines, (1, None))
    if head is None:
        raise CommandError(f"{file} is empty. {COPY_AGAIN}")
    if head.get("type") != "space" or head.get("format") not in FORMATS or not head.keys() >= HEAD:
        raise CommandError(f"{file} is not a space export, or was written by a newer release")
    count, ids = 1, set[object]()
    without_settings: dict[object, str] = {}  # queue ID -> name
    limits: dict[tuple[str, str], Line] = {}
    similar_names: set[str] = set()
    retried: set[str] = set()
    for number, line in lines:
        count += 1
        if line.get("type") not in types:
            raise CommandError(f"failed to import line {number}: unknown type {line.get('type')!r}. {COPY_AGAIN}")
        _check_references(number, line, ids)
        retried.update(line.get("retryOf", ()))
        type_, name = line["type"], line.get("name", "")
        if is_remembered(line):
            ids.add(line.get("id"))
        if type_ == "mailbox":
            without_settings[line.get("id")] = name
        elif type_ == "mailboxSettings":
            name = without_settings.pop(line.get("mailboxId"), name)
        if (field := LIMIT_FIELDS.get(type_, "")) in line:
            limits[type_, name] = {field: line[field]}
        if type_ in ("run", "timer", "schedule") and name.startswith(OWN_RUN):
            similar_names.add(name)
    _check_count(file, count, head.get("lines", count))
    if without_settings:
        queue = next(iter(without_settings.values()))
        raise CommandError(f"{file} is truncated: it ends before the settings of the queue {queue!r}. {COPY_AGAIN}")
    candidates = (OWN_RUN, *(f"{OWN_RUN}-{number + 2}" for number in range(len(similar_names))))
    own_run = next(name for name in candidates if name not in similar_names)
    return Export(head, count, limits, own_run, frozenset(retried))


def _check_references(number: int, line: Line, ids: set[object]) -> None:
    retried = line.get("retryOf", [])
    for id_ in [line[name] for name in REFERENCES if name in line] + (retried if isinstance(retried, list) else [None]):
        if not (isinstance(id_, str) and id_ in ids):
            raise CommandError(
                f"failed to import line {number}: no earlier line has the ID {id_!r}, so the file was "
                f"modified or a line is missing. {COPY_AGAIN}"
            )


def _check_count(file: Path, count: int, expected: object) -> None:
    if count == expected:
        return
    cause = "is truncated" if isinstance(expected, int) and count < expected else "was modified"
    raise CommandError(
        f"{file} {cause}: it has {pluralize(count, 'line')}, but was exported with {expected!r}. {COPY_AGAIN}. "
        f'If you edited it on purpose, set "lines" to {count} in its first line'
    )


def _is_cut_off(text: str, error: Exception) -> bool:
    """Return whether a line that failed to parse is the start of an object at the end of the file."""
    malformed = isinstance(error, msgspec.DecodeError) and text.startswith("{")
    return malformed and not text.endswith("\n") and len(text) < LINE_CHARACTERS_MAX


def _parse(text: str) -> Line:
    line = _parse_fields(msgspec.json.decode(text, type=dict[str, msgspec.Raw]))
    if not all(isinstance(line.get(name, ""), str) for name in NAMES):
        raise ValueError("`type`, `id` and `name` must be strings")
    return line


def _parse_fields(fields: dict[str, msgspec.Raw]) -> Line:
    line: Line = dict(fields)
    for name, value in fields.items():
        if name == "records":
            line[name] = list(map(_parse_fields, msgspec.json.decode(value, type=list[dict[str, msgspec.Raw]])))
        elif name not in PAYLOADS:
            line[name] = json.loads(bytes(value))
    return line

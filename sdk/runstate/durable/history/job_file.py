"""The file of an exported job. The cluster supplies all of it, except for the values in the payload store."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from runstate._core.values import payloads
from runstate.durable.history.content import read_bodies
from runstate.errors import ConfigError

FORMAT = 1
PAGED_LISTS = ("records", "messages", "subAgents")


def assemble(pages: Sequence[Mapping[str, Any]], payload_store: str | None) -> dict[str, Any]:
    """Return the file for the pages of `GET /tasks/{id}/export`. Raises the errors of `payloads.unpack`."""
    file = {name: value for name, value in pages[0].items() if name != "nextCursor"}
    file |= {name: [row for page in pages for row in page[name]] for name in PAGED_LISTS}
    references = {each[payloads.MARKER]["sha256"]: each for each in filter(payloads.is_reference, _values(file))}
    file["payloads"] = {digest: payloads.unpack(payload_store, each) for digest, each in references.items()}
    return file


def _values(file: Mapping[str, Any]) -> Iterator[Any]:
    """Yield the values that can be references. Anywhere else, data of that form is the program's own."""
    yield file["input"]
    tasks = [file["job"], *file["subAgents"]]
    for body in read_bodies(file["records"], ("outcome", "note")):
        yield body.get("stored")  # a step's result, or a message
        yield from map(json.loads, body.get("facts", {}).values())  # the results of `once`
        tasks.append(body.get("task", {}))
    for task in tasks:
        yield task.get("outcome")
        yield task.get("input")


def write(file: Mapping[str, Any], path: str | os.PathLike[str]) -> None:
    """Write an exported job. A new file is private, because it has the job's content."""
    with open(path, "w", opener=lambda name, flags: os.open(name, flags, 0o600)) as stream:
        stream.write(f"{json.dumps(file, indent=2)}\n")


def read(path: str | os.PathLike[str]) -> dict[str, Any]:
    """Return the exported job in a file. Raises ConfigError if it has none in a format that this SDK knows."""
    try:
        file: dict[str, Any] = json.loads(Path(path).read_bytes())
        version = file["exportedJob"]
    except (ValueError, TypeError, KeyError):
        raise ConfigError(f"{path} is not an exported job; create one with `runstate export JOB FILE`") from None
    if version != FORMAT:
        raise ConfigError(f"{path} is an exported job of format {version!r}, but this SDK reads {FORMAT}; upgrade it")
    return file

"""Read a space's records, and convert their values to the fields of export lines."""

from collections.abc import Iterator
from typing import Any

import msgspec

from runstate_api.cli.export.export_file import Line
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.tasks import options
from runstate_statemachine.primitives.tasks.submission import JSON_NAMES
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.store.tables import Table


def space_records(view: View, table: Table[Any]) -> Iterator[Any]:
    return (record for record in view.rows(table).all() if record.space == view.space)


def plain(response: Any) -> Any:
    """Convert a response struct to the JSON values that a client would receive."""
    return msgspec.json.decode(msgspec.json.encode(response))


def without_none(**fields: Any) -> Line:
    return {name: value for name, value in fields.items() if value is not None}


def option_fields(task: object) -> Line:
    """Return the options of a task, or of the task that a schedule submits."""
    return {JSON_NAMES[name]: value for name, value in options.given(task).items()}


def optional_time(ms: int | None) -> str | None:
    return None if ms is None else time_text(ms)


def expiry(view: View, at_ms: int | None) -> Line:
    """Return the fields of an outcome that expires at a wall time, if it does."""
    return {} if at_ms is None else {"expiresAt": time_text(at_ms), "ttlMs": max(at_ms - view.wall_now_ms, 0)}

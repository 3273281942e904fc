"""`runstate events`: list a space's recent events, newest last.

Payload fields vary by event type, and newer servers add types. The formatting therefore relies only on field names that
have the same meaning in all types.
"""

import argparse
import difflib
import json
import re
import sys
from importlib import import_module

from runstate_api.cli.client.space_reader import PAGE_ROWS, SpaceReader
from runstate_api.cli.common.listing import Row, add_list_options, add_run_option, notify, show
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.common.task_status import QUESTION_HINT
from runstate_api.cli.core.durations import age
from runstate_api.cli.core.types import Commands
lazy from runstate_statemachine.core.declarations import EVENT_TYPES

# Payload fields that can name an event's subject, in order of preference.
_NAMES = ("label", "taskKey", "name", "key", "workKey")

# Fields omitted from the details: the subject's name and redundant IDs.
_OMITTED_FIELDS = frozenset(_NAMES) | {"mailboxId", "permitId", "consumptionId", "reservationId", "holderSession"}


# Every type of the cluster has a dot, so an application cannot imitate one.
_APPLICATION_TYPE = re.compile(r"[A-Za-z][A-Za-z0-9_:-]*")


def format_type(event: Row) -> str:
    """Return the event's type, marked if an application emitted it."""
    return f"[app] {event['type']}" if _APPLICATION_TYPE.fullmatch(event["type"]) else str(event["type"])


def subject(event: Row) -> str:
    """Return the name of the event's subject, or its ID if it has no name."""
    payload = event["payload"]
    if "key" in payload and (event["aggregate"]["type"] == "budget" or "budgetId" in payload):
        return f"{payload['name']}[{payload['key']}]"
    return str(next((payload[name] for name in _NAMES if payload.get(name)), event["aggregate"]["id"]))


def details(event: Row) -> str:
    """Format the remaining payload fields as `field=value` pairs, with money in major units where possible.

    An application's data stays JSON, so that it cannot pass for the cluster's fields.
    """
    payload = event["payload"]
    if _APPLICATION_TYPE.fullmatch(event["type"]):
        return json.dumps(payload["data"], ensure_ascii=False) if payload.get("data") else ""
    if event["type"] == "budget.key-limit-changed" and payload["limit"] is None:
        return "limit=default"
    repeated = {f"{name}Minor" for name in payload}  # the same amounts in minor units
    if payload.get("reason") == f"handler_error: {payload.get('error')}":
        repeated.add("reason")
    return " ".join(
        f"{name}={value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
        for name, value in payload.items()
        if name not in _OMITTED_FIELDS and name not in repeated and value is not None
    )


KINDS = ("TAKEOVER", "DECISION", "LOSS")


def register(commands: Commands) -> None:
    events = commands.add_parser(
        "events",
        help="list recent events",
        description="List recent events, newest last. Those that an application emitted are marked [app]. Use "
        "`runstate tail` to follow new events.",
    )
    events.add_argument(
        "--kind",
        type=str.upper,
        choices=KINDS,
        help="show only takeovers, decisions or losses; --types and --about do not apply with this flag",
    )
    add_event_options(events)
    add_list_options(events, _run, "events")


def add_event_options(parser: argparse.ArgumentParser) -> None:
    """Add the flags that `event_filter` reads."""
    parser.add_argument(
        "--types", metavar="TYPE,TYPE", help="show only these event types, such as claim.acquired,task.*,progress"
    )
    parser.add_argument(
        "--about",
        metavar="TYPE:ID",
        help="show only events about this object, such as task:tsk_… or claim:KEY (`aggregate` in --json)",
    )
    add_run_option(parser, "show only events in this run and its descendants")


def event_filter(arguments: argparse.Namespace, space: SpaceReader) -> Row:
    """Convert the filter flags to query parameters.

    An unknown event type causes a warning but is still sent, because the cluster may be newer than this command.
    """
    for type_ in (arguments.types or "").split(","):
        _warn_if_unknown(type_.strip())
    return {"types": arguments.types, "scopeId": find_run(space, arguments.of_run), "aggregate": arguments.about}


def _warn_if_unknown(type_: str) -> None:
    import_module("runstate_statemachine.registry")  # registers all event types

    families = {f"{known.partition('.')[0]}.*" for known in EVENT_TYPES}
    if _APPLICATION_TYPE.fullmatch(type_):
        if f"{type_}.*" in families:
            print(f"runstate: {type_!r} matches only application events; did you mean {type_}.*?", file=sys.stderr)
    elif type_ and type_ not in EVENT_TYPES and type_ not in families:
        close = difflib.get_close_matches(type_, [*EVENT_TYPES, *families], n=1)
        hint = f"; did you mean {close[0]}?" if close else ""
        print(f"runstate: unknown event type {type_!r}{hint}", file=sys.stderr)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    filters = event_filter(arguments, space)
    if arguments.kind is None:
        rows = latest(space, arguments.limit + 1, filters)
    else:
        history = space.rows(
            "/ops/history", "history", arguments.limit + 1, kind=arguments.kind, scopeId=filters["scopeId"]
        )
        rows = list(history)[::-1]
    incomplete = len(rows) <= arguments.limit and is_incomplete(space, filters["aggregate"], filters["scopeId"])
    cells = ((age(event["createdAt"], space.now), format_type(event), subject(event), details(event)) for event in rows)
    empty = "no matching events found in the retention period"
    headings = ("AGE", "TYPE", "OBJECT", "DETAILS")
    status = show(arguments, rows, headings, cells, cut=("OBJECT", "DETAILS"), empty=empty, which="latest")
    if incomplete:
        notify("this history is incomplete: older events are no longer retained")
    if not arguments.json and any(event["type"] == "question.asked" for event in rows[-arguments.limit :]):
        notify(QUESTION_HINT)
    return status


def is_incomplete(space: SpaceReader, aggregate: str | None, run_id: str | None = None) -> bool:
    """Return whether a task, or without `aggregate` a run, has lost events. False for any other object."""
    known = run_id is not None if aggregate is None else aggregate.startswith("task:")
    return known and bool(space.get("/events", limit=1, aggregate=aggregate, scopeId=run_id).get("incomplete"))


def latest(space: SpaceReader, count: int, filters: Row) -> list[Row]:
    """Return the newest `count` matching events, oldest first."""
    rows: list[Row] = []
    cursor, more = None, True
    while more and len(rows) < count:
        limit = min(count - len(rows), PAGE_ROWS)
        page = space.get("/events", order="newest", limit=limit, cursor=cursor, **filters)
        rows += page["events"]
        cursor, more = page["nextCursor"], page.get("more", False)
    return rows[::-1]

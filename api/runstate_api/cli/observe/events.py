"""`runstate events`: what happened in a space, newest last.

An event in a line: what happened, to what, and what is worth knowing of it.

Which fields an event has follows from its type, and new types come; so nothing here knows any of them but by the names
that things have in all of them.
"""

import argparse
import difflib
import json
import sys
from importlib import import_module
from typing import TYPE_CHECKING

from runstate_api.cli.client.space_reader import PAGE_ROWS, SpaceReader
from runstate_api.cli.core.durations import age
from runstate_api.cli.observe.listing import Row, add_list_options, add_run_option, find_run, show

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

# What an event's thing is called by people, the first of these that it has.
_NAMES = ("taskKey", "name", "key", "workKey")

# Ids that say nothing that the line does not say already, and what the name came from.
_LEFT_OUT = frozenset(_NAMES) | {"mailboxId", "permitId", "consumptionId", "reservationId", "holderSession"}


def subject(event: Row) -> str:
    """The name of what it happened to; its id when it has none."""
    payload = event["payload"]
    return str(next((payload[name] for name in _NAMES if payload.get(name)), event["aggregate"]["id"]))


def details(event: Row) -> str:
    """What else the event says, as `field=value`."""
    return " ".join(
        f"{name}={value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
        for name, value in event["payload"].items()
        if name not in _LEFT_OUT and value is not None
    )


KINDS = ("TAKEOVER", "DECISION", "LOSS")


def register(commands: "Commands") -> None:
    events = commands.add_parser(
        "events",
        help="list what happened",
        description="The latest events, newest last. `runstate tail` follows them.",
    )
    events.add_argument(
        "--kind",
        type=str.upper,
        choices=KINDS,
        help="who took over from whom, what was decided, or what was lost; not together with --types or --about",
    )
    add_event_options(events)
    add_list_options(events, _run, "events")


def add_event_options(parser: argparse.ArgumentParser) -> None:
    """The flags that `wanted_events` reads."""
    parser.add_argument("--types", metavar="TYPE,TYPE", help="of these types, for example claim.acquired,task.*")
    parser.add_argument(
        "--about", metavar="TYPE:ID", help="about this thing, for example task:tsk_… or claim:KEY, as --json has them"
    )
    add_run_option(parser, "in this run and below it")


def wanted_events(arguments: argparse.Namespace, space: SpaceReader) -> Row:
    """What to ask for, as the API takes it. A type that is not known is pointed out, and asked for all the same: the
    cluster may be newer than this command."""
    for type_ in (arguments.types or "").split(","):
        _question(type_.strip())
    return {"types": arguments.types, "scopeId": find_run(space, arguments.of_run), "aggregate": arguments.about}


def _question(type_: str) -> None:
    from runstate_statemachine.core.declarations import EVENT_TYPES

    import_module("runstate_statemachine.registry")  # where all types are declared

    families = {f"{known.partition('.')[0]}.*" for known in EVENT_TYPES}
    if type_ and type_ not in EVENT_TYPES and type_ not in families:
        close = difflib.get_close_matches(type_, [*EVENT_TYPES, *families], n=1)
        hint = f"; did you mean {close[0]}?" if close else ""
        print(f"runstate: no type of event is known as {type_!r}{hint}", file=sys.stderr)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.of(arguments)
    wanted = wanted_events(arguments, space)
    if arguments.kind is None:
        rows = latest(space, arguments.limit, wanted)
    else:
        told = space.rows("/ops/history", "history", arguments.limit, kind=arguments.kind, scopeId=wanted["scopeId"])
        rows = list(told)[::-1]
    cells = ((age(event["createdAt"], space.now), event["type"], subject(event), details(event)) for event in rows)
    empty = "nothing of that happened that is still kept"
    return show(
        arguments, rows, ("AGO", "TYPE", "WHAT", "DETAILS"), cells, cut=("WHAT", "DETAILS"), empty=empty, which="latest"
    )


def latest(space: SpaceReader, count: int, wanted: Row) -> list[Row]:
    """The newest events that match, the oldest of them first."""
    rows: list[Row] = []
    cursor, more = None, True
    while more and len(rows) < count:
        limit = min(count - len(rows), PAGE_ROWS)
        page = space.get("/events", order="newest", limit=limit, cursor=cursor, **wanted)
        rows += page["events"]
        cursor, more = page["nextCursor"], page.get("more", False)
    return rows[::-1]

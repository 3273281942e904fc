"""`runstate limits`: list, change and delete rate limits (quotas), slots (pools) and budgets."""

import argparse
import json
import sys
from collections.abc import Callable

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.limits import (
    budget_amounts,
    budget_name,
    find_budget,
    format_used,
    is_idle_cooldown,
    is_split,
    name_with_keys,
    quota_debt,
)
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row, add_list_options
from runstate_api.cli.control import budget_keys, limit_settings
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report
from runstate_api.cli.control.limit_settings import (
    BUDGET,
    KINDS,
    LIMIT,
    SLOTS,
    SYNONYMS,
    Kind,
    describe,
    format_flags,
    given_flags,
    mismatch,
)
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table, terminal_width
from runstate_api.cli.core.types import Commands

BALANCE = ("available", "availableMinor", "spentMinor", "reservedMinor")  # fields that compare use with the limit

Found = tuple[Kind, Row]


def register(commands: Commands) -> None:
    limits = commands.add_parser(
        "limits",
        help="list, change and delete rate limits, slots and budgets",
        description="List the rate limits (quotas), slots (pools) and budgets of a space, with their current use. "
        "The keys of a quota or pool are counted after its name; their waiters are included, but their use is not. "
        "A budget that is split by run or tag shows the limit of each key, and the use of all keys together.",
    )
    _configure(limits, _list)
    actions = limits.add_subparsers(metavar="ACTION")

    # Without SUPPRESS, an action's defaults would replace the flags before it, as in `limits --data DIR set`.
    list_ = actions.add_parser(
        "list",
        help="list limits (the default)",
        description="The same as `runstate limits`.",
        argument_default=argparse.SUPPRESS,
    )
    _configure(list_, _list)

    set_ = actions.add_parser(
        "set",
        help="change a limit",
        description="Change a rate limit, slots or a budget. Running workers use the new value at once. "
        "Code that declares an earlier value keeps running under the new one. With --kind, a limit that does "
        "not exist is created, and a new budget is in USD. Only a new budget can be split, with --per run or --by.",
        argument_default=argparse.SUPPRESS,
    )
    key_help = "a value of its tag, or a run's ID, key or name"
    set_.add_argument("name", metavar="NAME", help="name or ID of the limit, from `runstate limits`")
    for flag, type_, metavar, help_ in (
        ("--max", limit_settings.count, "NUMBER", "units per window of a rate limit, or the number of slots"),
        (
            "--per",
            limit_settings.window_or_period,
            "PERIOD",
            "window of a rate limit, such as minute, 10s or 1h30m. For a budget: day, week or month to reset its "
            "spending (in UTC), never to stop that, or run for a total per run",
        ),
        (
            "--limit",
            limit_settings.amount_or_default,
            "AMOUNT",
            "limit of a budget in its currency, such as 50 or 12.50. With --key, also 0, or `default` to remove the "
            "key's own limit",
        ),
        ("--warn-at", limit_settings.amount, "AMOUNT", "spending at which a budget emits an event; 0 removes it"),
        ("--by", limit_settings.nonempty, "TAG", "give a new budget a total for each value of this tag"),
        ("--key", limit_settings.nonempty, "KEY", f"change --limit for one key of a split budget: {key_help}"),
    ):
        set_.add_argument(flag, type=type_, metavar=metavar, default=None, help=help_)
    _configure(set_, _set)

    keys = actions.add_parser(
        "keys",
        help="list the keys of a split budget",
        description="List the keys of a budget that is split by run or tag, largest spending first. These are the keys "
        "that have spent or were refused in the current period, or have their own limit. With KEY, show that one, even "
        "if it is unused.",
        argument_default=argparse.SUPPRESS,
    )
    keys.add_argument("name", metavar="NAME", help="name or ID of the budget, from `runstate limits`")
    keys.add_argument("key", metavar="KEY", nargs="?", type=limit_settings.nonempty, default=None, help=key_help)
    keys.add_argument(
        "--at-cap",
        action="store_true",
        default=False,
        help="list only the keys that have spent their limit, or were refused because too little of it is left",
    )
    add_list_options(keys, _keys, "keys")

    delete = actions.add_parser(
        "delete",
        help="delete a limit that is not in use",
        description="Delete a rate limit, slots or a budget, with its recorded use. This fails while it has holders or "
        "waiters, or a queue or job requires it. Code that declares it creates it again, unused.",
        argument_default=argparse.SUPPRESS,
    )
    delete.add_argument("name", metavar="NAME", help="name or ID of the limit, from `runstate limits`")
    add_confirmation_option(delete)
    _configure(delete, _delete)


def _configure(parser: argparse.ArgumentParser, run: Callable[[argparse.Namespace], int]) -> None:
    parser.add_argument(
        "--kind",
        type=lambda text: SYNONYMS.get(text.lower(), text.lower()),
        choices=tuple(KINDS),
        help="consider only rate limits, slots or budgets",
    )
    configure_command(parser, run)


def _fetch(space: SpaceReader, arguments: argparse.Namespace) -> list[Found]:
    kinds = [KINDS[arguments.kind]] if arguments.kind else KINDS.values()
    return [(kind, row) for kind in kinds for row in space.get(f"/{kind.plural}")[kind.plural]]


def _list(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    found = _fetch(space, arguments)
    if arguments.json:
        print(json.dumps([_as_json(kind, row) for kind, row in found], indent=2))
    elif found := [(kind, row) for kind, row in found if not is_idle_cooldown(row)]:
        cells = [(_name(kind, row), kind.name, describe(kind, row), *_use(kind, row)) for kind, row in found]
        headings = ("NAME", "KIND", "LIMIT", "USED", "LEFT", "WAITING")
        print(table(headings, cells, width=terminal_width(), cut=("NAME",)))
    else:
        print(f"no limits found in space {space.name!r}; a limit is created when code declares it", file=sys.stderr)
    return 0


def _as_json(kind: Kind, row: Row) -> Row:
    """Return the API's row with its kind. Only the keys of a split budget have a balance."""
    return {"kind": kind.name, **row, **dict.fromkeys(BALANCE if is_split(row) else ())}


def _name(kind: Kind, row: Row) -> str:
    return budget_name(row) if kind is BUDGET else name_with_keys(row)


def _use(kind: Kind, row: Row) -> tuple[object, object, object]:
    """Return the cells for USED, LEFT and WAITING."""
    if kind is LIMIT:
        return (
            row["consumed"],
            "cooldown" if row["cooldownUntil"] else quota_debt(row) or row["remaining"],
            row["waiting"],
        )
    if kind is SLOTS:
        return row["unitsInUse"], row["unitsAvailable"], row["waiting"]
    return format_used(row), None if is_split(row) else budget_amounts(row)[2], row.get("waiting")


def _keys(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    return budget_keys.list_keys(arguments, space, find_budget(space, arguments.name))


def _set(arguments: argparse.Namespace) -> int:
    given = given_flags(arguments)
    if not any(given and given <= set(kind.flags) for kind in KINDS.values()):
        raise CommandError(
            "pass --max or --per for a rate limit, --max for slots, or --limit, --per or --warn-at for a budget",
            EXIT_USAGE,
        )
    if "key" in given and given != {"key", "limit"}:
        raise CommandError("pass --key with only --limit; a budget's other settings apply to all its keys", EXIT_USAGE)
    space = SpaceWriter.from_arguments(arguments)
    found = _fetch(space, arguments)
    named = _named(found, arguments.name)
    if not named and arguments.kind and "key" not in given:
        return _create(arguments, space, KINDS[arguments.kind])
    fitting = [(kind, row) for kind, row in named if not mismatch(kind, arguments)]
    if given == {"per"}:  # alone, it means the rate limit, even if a budget has the same name
        fitting = [(kind, row) for kind, row in fitting if kind is LIMIT] or fitting
    remedy = "" if "key" in given else ". To create it, pass --kind"
    kind, before = _only(fitting or named, found, arguments.name, remedy)
    if not fitting:
        raise CommandError(f"{kind.name} {before['name']!r} {mismatch(kind, arguments)}", EXIT_USAGE)
    if "key" in given:
        return budget_keys.set_key_limit(arguments, space, before)
    fields = limit_settings.request_fields(kind, arguments, before)
    after = space.change("PATCH", f"/{kind.plural}/{before['id']}", fields)
    old, new = describe(kind, before), describe(kind, after)
    summary = f"{kind.name} {after['name']!r} is " + (f"already {new}" if old == new else f"now {new} (was {old})")
    return report(arguments, {"kind": kind.name, **after}, summary)


def _create(arguments: argparse.Namespace, space: SpaceWriter, kind: Kind) -> int:
    missing = f"{kind.name} {arguments.name!r} not found"
    if problem := mismatch(kind, arguments):
        raise CommandError(f"{missing}, and a new one {problem}", EXIT_USAGE)
    if not given_flags(arguments) >= set(kind.required):
        raise CommandError(f"{missing}; to create it, pass {format_flags(kind.required)}", EXIT_USAGE)
    fields = limit_settings.request_fields(kind, arguments, None)
    created = space.change("POST", f"/{kind.plural}", {"name": arguments.name, **fields})
    summary = f"created {kind.name} {created['name']!r}: {describe(kind, created)}"
    return report(arguments, {"kind": kind.name, **created}, summary)


def _delete(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    found = _fetch(space, arguments)
    kind, row = _only(_named(found, arguments.name), found, arguments.name)
    name = f"{kind.name} {row['name']!r}"
    spending = f", and forgets that {budget_amounts(row)[0]} {row['currency']} was spent" if kind is BUDGET else ""
    confirm(arguments, f"This permanently deletes {name} ({describe(kind, row)}) in space {space.name!r}{spending}.")
    deleted = space.change("DELETE", f"/{kind.plural}/{row['id']}")
    return report(arguments, {"kind": kind.name, **deleted}, f"deleted {name}")


def _named(found: list[Found], name: str) -> list[Found]:
    return [(kind, row) for kind, row in found if name in (row["name"], row["id"])]


def _only(named: list[Found], found: list[Found], name: str, remedy: str = "") -> Found:
    """Return the one limit in `named`. Otherwise raise CommandError, suggesting the names in `found`."""
    if len(named) > 1:
        flags = " or ".join(f"--kind {kind.name}" for kind, _ in named)
        raise CommandError(f"{len(named)} limits are named {name!r}; pass {flags}", EXIT_USAGE)
    if not named:
        known = ", ".join(repr(row["name"]) for _, row in found[:SHOWN_NAMES_MAX])
        raise CommandError(
            f"{name!r} not found; " + (f"limits include: {known}" if found else "there are none") + remedy
        )
    return named[0]

"""What pages say that follows from declarations, examples or measurements elsewhere in the repository."""

from __future__ import annotations

import ast
import re
from itertools import groupby
from pathlib import Path
from textwrap import dedent

import statemachine.registry
from api import limits as http
from ops.docgen.cli_reference import NOTE
from runstate.codes import CODES
from runstate_api.core import limits as http
from runstate_statemachine.core import audit
from runstate_statemachine.core.declarations import EVENT_TYPES
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.pools import handlers as pool_handlers
from runstate_statemachine.primitives.queues import deliveries, dispatch, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.tasks import subscriptions
from runstate_statemachine.primitives.timers import recurrence
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema import types
from runstate_statemachine.schema.errors import ERRORS, Retry
from runstate_statemachine.tenancy import api_keys, spaces

assert runstate_statemachine.registry  # declares all events

ROOT = Path(__file__).resolve().parent.parent.parent

AGAIN = {
    Retry.NEVER: "The same request will not succeed: change something first.",
    Retry.LATER: "Try again later, after `Retry-After` seconds where the answer has it.",
    Retry.SAME_KEY: "Send it again with the same idempotency key, to any node.",
}
THINGS = {
    "scope": "Runs",
    "waiter": "Lines",
    "allowance": "Quotas",
    "space": "Spaces",
    "barrier": "Barriers",
    "budget": "Budgets",
    "claim": "Claims",
    "permit": "Pools",
    "grant": "Units of pools",
    "work-limit": "Work limits",
    "mailbox": "Mailboxes",
    "message": "Messages",
    "task": "Tasks",
    "once": "Once",
    "group": "Task groups",
    "timer": "Timers",
}


def error_codes() -> str:
    """From `statemachine/runstate_statemachine/schema/errors.py`, with what the Python client raises."""
    lines = [
        NOTE,
        "# Error codes",
        "",
        "Every code with its HTTP status, whether to try again, and what the Python client raises.",
        "",
        "Codes are never renamed. [Errors and retries](errors.md) says how to deal with them.",
    ]
    for error in ERRORS.values():
        lines += ["", f"## {error.code}", "", f"**{error.status}**: {error.meaning}. {AGAIN[error.retry]}"]
        lines += [f"`runstate.{CODES[error.code].kind.__name__}`"]
    return "\n".join(lines) + "\n"


def event_types() -> str:
    """From the tables of events beside the primitives."""
    lines = [
        NOTE,
        "# Event types",
        "",
        "What is written down when something happens, by type. [Events](primitives/events.md) says how to read them.",
    ]
    for thing, types_ in groupby(sorted(EVENT_TYPES), key=lambda type_: type_.partition(".")[0]):
        lines += ["", f"## {THINGS.get(thing, thing)}", "", "| | |", "| --- | --- |"]
        lines += [f"| `{type_}` | {EVENT_TYPES[type_].replace('|', chr(92) + '|')} |" for type_ in types_]
    return "\n".join(lines) + "\n"


def limits() -> str:
    """The bounds that a caller can meet, from the constants that hold them."""
    space = spaces.Settings()
    day, hour, minute = 86_400_000, 3_600_000, 60_000
    tables = {
        "Of a request": {
            "a JSON value of yours (`payload`, `input`, `result`, `observation`)": f"{types.PAYLOAD_BYTES_MAX:,} bytes",
            "a body": f"{http.BODY_BYTES:,} bytes, {http.NESTING} levels deep",
            "headers": f"{http.HEADERS}, {http.HEADER_BYTES:,} bytes together",
            "operations in a batch": f"{http.BATCH_OPERATIONS}",
            "how long a request waits (`waitMs`)": f"{types.WAIT_MS_MAX // 1000} s; ask again to wait longer",
            "a name; a key": "256 characters; 512 characters",
            "an amount of money": f"{types.MINOR_MAX:,} of the smallest unit",
        },
        "Of what a space keeps": {
            "records \\*": f"{space.max_records:,}",
            "bytes \\*": f"{space.max_bytes >> 30} GiB",
            "events \\*": f"{space.event_count:,}, and {space.event_days} days",
            "results of `once` in a run that never ends \\*": f"{space.result_days} days after their last use",
            "runs that ended, with all that was in them": f"{runs.KEPT_MS // day} days",
            "answers by idempotency key": f"{idempotency.KEPT_MS // minute} minutes",
            "plain messages after their end": f"{lifecycle.KEPT_MS // minute} minutes",
            "settled and voided reservations": f"{reservations.ENDED_KEPT_MS // day} days",
            "firings that nobody acks": f"{timers.FIRED_MS // day} days",
            "audit record": f"{audit.KEPT_MS // day} days",
        },
        "Of what is held": {
            "a lease": f"1 s to 1 hour, renewed as often as you like; {types.LEASE_SECONDS_DEFAULT} s by default",
            "holding one thing without a break \\*": f"{space.max_hold_seconds // 3600} hours",
            "holders of a `once` key that vanish in a row, until it has failed \\*": f"{space.max_lapses}",
            "attempts of a task, unless its mailbox says otherwise": f"{queues.ATTEMPTS_DEFAULT}",
            "pause between attempts that doubles each time": f"{deliveries.RETRY_MS_MAX // hour} hour at most",
        },
        "Of how many there may be": {
            "runs above each other": f"{runs.DEPTH_MAX}",
            "mailboxes, pools, quotas, budgets, work limits in a space": f"{_common(10_000)} of each",
            "API keys in a space": f"{api_keys.KEYS_MAX:,}",
            "tasks in a group; groups that a task is in": f"{groups.MEMBERS_MAX:,}; {groups.GROUPS_MAX}",
            "who a barrier waits for": f"{barriers.TARGET_MAX:,}",
            "subscribers of a task": f"{subscriptions.SUBSCRIBERS_MAX:,}",
            "different needs of the tasks in one mailbox": f"{dispatch.SHELVES_MAX:,}",
            "firings of one timer that wait for an ack": f"{recurrence.CATCH_UP_MAX}",
            "parts in which a reservation is settled": f"{reservations.PARTS_MAX:,}",
        },
    }
    lines = []
    for title, rows in tables.items():
        lines += [f"## {title}", "", "| | at most |", "| --- | --- |"]
        lines += [*(f"| {what} | {bound} |" for what, bound in rows.items()), ""]
    return "\n".join(lines)


def _common(bound: int) -> str:
    of_each = (
        queues.MAILBOXES_MAX,
        pool_handlers.POOLS_MAX,
        quotas.ROWS_MAX,
        budgets.BUDGETS_MAX,
        work_limits.LIMITS_MAX,
    )
    assert set(of_each) == {bound}, "they differ now: give each a row"
    return f"{bound:,}"


def examples() -> str:
    """The client's example programs, each with its docstring as the text before it."""
    lines = []
    for path in sorted((ROOT / "sdk/examples").glob("*.py")):
        source = path.read_text(encoding="utf-8")
        told = ast.get_docstring(ast.parse(source))
        assert told, path
        program = source.partition('"""\n\n')[2]
        lines += [f"## {path.name}", "", re.sub(r"((?:^    .*\n)+)", _fenced, f"{told}\n", flags=re.M)]
        lines += [f"```python\n{program}```", ""]
    return "\n".join(lines)


def _fenced(commands: re.Match[str]) -> str:
    return f"```sh\n{dedent(commands[1])}```\n"

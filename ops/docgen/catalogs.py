"""Generate the lists of error codes, event types and limits from the server's declarations."""

from __future__ import annotations

from itertools import groupby

from ops.docgen.markdown import GENERATED_NOTE, sentence, table
from runstate.codes import CODES
from runstate_api.core import limits as http
from runstate_statemachine import registry
from runstate_statemachine.core import audit, steps
from runstate_statemachine.core.declarations import EVENT_TYPES
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.calls import steps as call_steps
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.pools import handlers as pool_handlers
from runstate_statemachine.primitives.queues import deliveries, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.streams import state as streams
from runstate_statemachine.primitives.tasks import admission, application_events, forks, history_handlers, subscriptions
from runstate_statemachine.primitives.timers import recurrence
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema import types
from runstate_statemachine.schema.errors import ERRORS, Retry
from runstate_statemachine.store import pagination
from runstate_statemachine.tenancy import api_keys, spaces

assert registry  # importing it declares all event types

RETRY_ADVICE = {
    Retry.NEVER: "No. Fix the cause first.",
    Retry.LATER: "Yes, later. Respect `Retry-After` if the response has it.",
    Retry.SAME_KEY: "Yes, on any node, with the same idempotency key.",
}
# Section titles by the prefix of the event type.
EVENT_SECTIONS = {
    "scope": "Runs",
    "waiter": "Wait queues",
    "allowance": "Quotas",
    "space": "Spaces",
    "barrier": "Barriers",
    "budget": "Budgets",
    "claim": "Claims",
    "permit": "Pools",
    "grant": "Pool grants",
    "work-limit": "Work limits",
    "mailbox": "Queues",
    "message": "Messages",
    "task": "Tasks",
    "once": "Once",
    "group": "Task groups",
    "timer": "Timers",
}


def error_codes() -> str:
    """Return the text of error-codes.md."""
    lines = [
        GENERATED_NOTE,
        "# Error codes",
        "",
        "This page lists each error code with its HTTP status, retry advice and Python exception.",
        "",
        "Codes are never renamed. [Errors and retries](errors.md) explains how to handle them.",
    ]
    for error in ERRORS.values():
        lines += ["", f"## {error.code}", "", sentence(error.meaning), ""]
        lines += [f"- HTTP status: {error.status}", f"- Retry: {RETRY_ADVICE[error.retry]}"]
        lines += [f"- Python exception: `runstate.{CODES[error.code].kind.__name__}`"]
    return "\n".join(lines) + "\n"


def event_types() -> str:
    """Return the text of event-types.md."""
    lines = [
        GENERATED_NOTE,
        "# Event types",
        "",
        "This page lists every type of event. [Events](../events.md) explains how to read them.",
    ]
    by_section = sorted(EVENT_TYPES, key=lambda type_: (_event_section(type_), type_))
    for title, members in groupby(by_section, key=_event_section):
        rows = [(f"`{type_}`", sentence(EVENT_TYPES[type_])) for type_ in members]
        lines += ["", f"## {title}", "", *table(("Type", "Meaning"), rows)]
    return "\n".join(lines) + "\n"


def _event_section(event_type: str) -> str:
    prefix = event_type.partition(".")[0]
    return EVENT_SECTIONS.get(prefix, prefix)


def limits() -> str:
    """Return the tables of limits.md, with the values of the constants that the server enforces."""
    space = spaces.Settings()
    day, hour, minute = 86_400_000, 3_600_000, 60_000
    tables = {
        "Requests": {
            "JSON value (`payload`, `input`, `result`, `observation`, `data`)": f"{types.PAYLOAD_BYTES_MAX:,} bytes",
            "Request body": f"{http.BODY_BYTES:,} bytes, {http.NESTING} levels deep",
            "Headers": f"{http.HEADERS}, {http.HEADER_BYTES:,} bytes in total",
            "Operations in a batch": f"{http.BATCH_OPERATIONS}",
            "Items in `submit-many` or `complete-many`": f"{steps.ITEMS_MAX}; a response may cover fewer",
            "Jobs from `admit-many`": f"{admission.TASKS_MAX}, or {admission.INPUT_BYTES_MAX >> 10} KiB of inputs",
            "One [page](#pages) of a list": f"{pagination.EXAMINED_MAX:,} rows examined, or about "
            f"{pagination.PAGE_BYTES_MAX >> 20} MiB of values",
            "Steps in `POST /calls/begin` or `POST /calls/end`": f"{call_steps.STEPS_MAX}",
            "Long poll duration (`waitMs`)": f"{types.WAIT_MS_MAX // 1000} s; poll again to wait longer",
            "Length of a name; of a key": "256 characters; 512 characters",
            "Data of an application event": f"{application_events.DATA_BYTES_MAX >> 10} KiB",
            "Question of `ask`, as JSON": f"{history_handlers.QUESTION_BYTES_MAX >> 10} KiB",
            "Records in one append to a job's history": f"{history_handlers.APPENDED_MAX}, each with a body of "
            f"{history_handlers.BODY_LENGTH_MAX:,} characters",
            "Amount of money": f"{types.MINOR_MAX:,} minor units",
        },
        "Storage and retention": {
            "Records per space \\*": f"{space.max_records:,}",
            "Storage per space \\*": f"{space.max_bytes >> 30} GiB",
            "Events per space \\*": f"{space.event_count:,}, kept for up to {space.event_days} days",
            "Retention of `once` results in an active run \\*": f"{space.result_days} days after their last use",
            "Retention of ended runs and their contents": (
                f"{runs.RETENTION_MS // day} days, or less if the [space](#full-spaces) or [memory](#memory) is short"
            ),
            "Retention of responses for idempotent retries": f"{idempotency.RETENTION_MS // minute} minutes",
            "Retention of finished plain messages (without a key)": f"{lifecycle.RETENTION_MS // minute} minutes",
            "Retention of settled and voided reservations": (
                f"{reservations.ENDED_RETENTION_MS // day} days; "
                f"{reservations.RETRY_RETENTION_MS // minute} minutes for those of decorators and meters"
            ),
            "Retention of unacknowledged timer firings": f"{timers.ACK_TIMEOUT_MS // day} days",
            "Retention of the audit log": f"{audit.RETENTION_MS // day} days",
        },
        "Leases and retries": {
            "Lease duration": (
                f"1 s to 1 hour, renewable; {types.LEASE_SECONDS_DEFAULT} s by default, which the SDKs "
                "[stretch](sdk.md#slow-clusters) while the cluster is slow"
            ),
            "Continuous hold of one lease, including renewals \\*": f"{space.max_hold_seconds // 3600} hours",
            "Consecutive lease expirations before a `once` key fails \\*": f"{space.max_lapses}",
            "Attempts per job, unless the queue sets another number": f"{queues.ATTEMPTS_DEFAULT}",
            "Delay between attempts with exponential backoff": f"{deliveries.RETRY_MS_MAX // hour} hour",
        },
        "Object counts": {
            "Nesting depth of runs": f"{runs.DEPTH_MAX}",
            "Queues, pools, quotas, budgets and work limits per space": f"{_shared_limit(10_000)} of each",
            "API keys per space": f"{api_keys.KEYS_MAX:,}",
            "Jobs per group; undecided groups per job": f"{groups.MEMBERS_MAX:,}; {groups.GROUPS_MAX}",
            "Participants per barrier": f"{barriers.TARGET_MAX:,}",
            "Subscribers per job": f"{subscriptions.SUBSCRIBERS_MAX:,}",
            "Records in a job's history": f"{histories.RECORDS_MAX:,}, or {histories.NUMBER_MAX:,} with discarded ones",
            "Records that a [fork](forks.md#forks) copies": f"{forks.COPIED_MAX:,}",
            "Bodies, questions and received messages in a job's history": f"{histories.BYTES_MAX >> 20} MiB",
            "A job's own pieces in its [stream](streams.md#limits)": f"{streams.BYTES_MAX >> 20} MiB",
            "Pending messages per job": f"{histories.PENDING_MAX:,}",
            "Topics of one `receive_any`": f"{history_handlers.TOPICS_MAX}",
            "Distinct sets of job requirements per queue, in one run tree": f"{dispatch.BUCKETS_MAX:,}",
            "Unacknowledged firings per timer": f"{recurrence.CATCH_UP_MAX}",
            "Partial settlements per reservation": f"{reservations.PARTS_MAX:,}",
            "Keys per quota or pool": "Limited only by the space's records and storage",
            "Debt of a quota": f"{algorithms.DEBT_WINDOWS:,} times its limit",
        },
    }
    lines = []
    for title, rows in tables.items():
        lines += [f"## {title}", "", *table(("Limit", "Value"), rows.items()), ""]
    return "\n".join(lines)


def _shared_limit(bound: int) -> str:
    """Format a limit that several object types share, and check that they still do."""
    of_each = (
        queues.QUEUES_MAX,
        pool_handlers.POOLS_MAX,
        quotas.QUOTAS_MAX,
        budgets.BUDGETS_MAX,
        work_limits.LIMITS_MAX,
    )
    assert set(of_each) == {bound}, "these limits now differ: give each its own row"
    return f"{bound:,}"

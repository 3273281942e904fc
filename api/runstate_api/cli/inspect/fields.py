"""Which fields `runstate inspect` may print. A field that is not listed here is masked, whatever its type.

Fields are listed by their snake_case name, at any depth. A source is a table or an operation.
"""

import re
from enum import Enum, auto
from functools import lru_cache

from runstate_statemachine import registry
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.schema.types import PAYLOAD_FIELDS
from runstate_statemachine.store.tables import TABLES

assert registry.PRIMITIVES  # the import fills OPERATIONS and TABLES


class Kind(Enum):
    SECRET = auto()
    PUBLIC = auto()  # nested fields are classified separately
    PAYLOAD = auto()  # user data, printed on request
    BY_NODE = auto()  # a map whose keys are node IDs
    BINARY = auto()  # public bytes; other bytes are masked, because they may encode a secret
    JSON = auto()  # an encoded request or response
    EVENTS = auto()  # an encoded list of events


# IDs, times and amounts: all that is printed of a source that this build does not know.
_ALWAYS_PUBLIC = re.compile(r"id|space|state|(?!.*(token|secret|session)).*_(id|at|ms|seconds|minor)")

_PUBLIC_NAMES = """
accept_earlier accepted action address after agents_at_once aggregate_type allow_overrun amount arrival_key arrived at
attempt attempts auto_purge available awaits backlog_limit bounds budget budgets by_group bytes calls cancelled
cancels_as cause changed charge_on_expiry charged checkpoint child_limit claim_key code complete_once condition
consumptions cooldown_until count count_max counts created cron currency current cursor dead_letter deadline debt
deleted depth discard_input dry_run effective ended ends_as epoch error_code estimated event_count event_days exact
exhausted expected expected_members fail_once failed_before failed_only feature_level final firings floor following
freed_bytes freed_records generation generation_floor grants handed_back has_requirements head head_needs hold holder
holder_session imported inbox incarnation include_descendants index input_tokens keep_position keeps_tasks key_released
key_update kind lapses last_event last_key last_task_key latest lease lease_floor leave lengths limit line log lost
max_attempts max_bytes max_lapses max_outstanding max_records max_tasks message message_ids messages meter min_ended
missed mode model name named nearly_full needs next_cursor now number observation_bytes of on_expiry once once_key
operation operations operations_per_month orphaned output_tokens outstanding overall owner_key part partition parts path
payload_bytes peer_address pending per_partition period permissions place plan pool pools position postponed previous
previous_end previous_holder previous_max_outstanding previous_units price_list price_lists priority private probed
provisional_period purged quota quotas rate records recurrence rejected release_grant release_hold release_once released
remaining renew_once replaces requirements resent reservations reserve reserved reset_every resets result_days
results_after results_path retention_days retried_as retry retry_of revoked samples scale seconds session settings
settle_by settle_hold settle_reservation shares_cap since size skipped slot soft_limit spaces spent spread status steps
stored_state suspect suspected suspended target task task_key task_state tasks temporary tentative terms threshold
through time_zone totals traceparent transient turn type uncharged undelivered under unheard units units_limit
units_total unneeded update use_run used verdict void_reservation waiter waiter_ids waits window_start woken work_key
work_limit
build decline declined_by declined_head_id error_source leftovers needs_build other_bytes recorded_by refuses_copies
failed has_hook held_until hook hook_for hook_queue left_out offer on_failure orphans skip_sub_agents undo undoes
undone unstreamed input_hash same_submission estimated_cost failure_received owner_only received
job_options keyed_by partitioned ended_hook succeeded
fork_of inherited keep_answers if_unstarted is_row batch batch_digest
"""

_KINDS = {
    **dict.fromkeys(_PUBLIC_NAMES.split(), Kind.PUBLIC),
    **dict.fromkeys((*PAYLOAD_FIELDS, "outcome", "outcome_reason", "error", "last_error", "reason"), Kind.PAYLOAD),
    **dict.fromkeys(("label", "tag", "tags", "template", "traceback", "tracestate"), Kind.PAYLOAD),
    **dict.fromkeys(("members", "awaited", "spoken", "connected", "peers"), Kind.BY_NODE),
}

_HISTORY_NAMES = """
appender cost cuts delivery delivery_floor discard discarded ended_by ending ends failed format from_step history_format
key last_message last_record messages_cut parent received_by received_bytes receives rewound sizes swept topic until
first_arrival keep kept_until topics worker_format answer is_question step closes
"""
_HISTORY_KINDS = {
    **dict.fromkeys(_HISTORY_NAMES.split(), Kind.PUBLIC),
    **dict.fromkeys(("body", "by", "answered_by"), Kind.PAYLOAD),
}
_STREAM_NAMES = """
ancestors earlier_bytes end first is_deleted is_full is_incomplete is_live key pieces questions queue reset step
step_number stream tail writer writes
"""
_STREAM_KINDS = {
    **dict.fromkeys(_STREAM_NAMES.split(), Kind.PUBLIC),
    **dict.fromkeys(("lines", "text"), Kind.PAYLOAD),
}

# Names whose meaning depends on the source. For example, `key` is a secret in the idempotency table.
# "claims" covers both the table and the operations `claims.*`.
_KINDS_BY_SOURCE = {
    "allowances": {"key": Kind.PUBLIC},
    "audit": {
        "request": Kind.JSON,
        "answer": Kind.JSON,
        "from_step": Kind.PUBLIC,
        "step": Kind.PUBLIC,
        "by": Kind.PAYLOAD,
        "erase": Kind.PUBLIC,
        "runs": Kind.PAYLOAD,
    },
    "barrier_arrivals": {"key": Kind.PUBLIC},
    "budget_keys": {"key": Kind.PUBLIC, "of_run": Kind.PUBLIC, "cap": Kind.PUBLIC},
    "budgets": dict.fromkeys(
        ("key", "per_run", "by_tag", "at_cap", "imported", "start", "end", "rows", "others"), Kind.PUBLIC
    ),
    "calls": {"key": Kind.PUBLIC},
    "claims": {"key": Kind.PUBLIC},
    "ended_waiters": {"result": Kind.PUBLIC},
    "ended_keys": {"key_digest": Kind.PUBLIC},
    "erasures": {"owners": Kind.PAYLOAD} | dict.fromkeys(("first_event", "is_scanning", "scan"), Kind.PUBLIC),
    "events": {"milestones": Kind.EVENTS, "others": Kind.EVENTS, "key": Kind.PUBLIC},
    "group_cancellations": dict.fromkeys(("owner", "reached_through", "discarded", "step"), Kind.PUBLIC),
    "groups": dict.fromkeys(
        ("outcome", "cancel_with_owner", "owner_step", "cancel_with_step", "discarded"), Kind.PUBLIC
    ),
    "histories": _HISTORY_KINDS,
    "history_messages": _HISTORY_KINDS,
    "history_records": _HISTORY_KINDS,
    "holds": {"key": Kind.PUBLIC, "run_purged": Kind.PUBLIC, "note": Kind.PAYLOAD},
    "idempotency": {"body": Kind.JSON} | dict.fromkeys(("discarded", "duplicate", "scope_ids"), Kind.PUBLIC),
    "idempotency_acknowledged": {"bits": Kind.BINARY, "session": Kind.SECRET},
    "idempotency_fences": {"retry_from": Kind.PUBLIC},
    "job_wait_progress": {"reached": Kind.PUBLIC},
    "job_waits": dict.fromkeys(("delivery", "is_certain", "is_group", "keeps"), Kind.PUBLIC),
    "key_uses": {"key": Kind.PUBLIC},
    "keys": {"keys": Kind.PUBLIC},
    "memory_ceiling": {"used_permille": Kind.PUBLIC},
    "messages": _HISTORY_KINDS
    | _STREAM_KINDS
    | dict.fromkeys(("followed_task_ids", "keep_only", "label_derived", "long_reason", "parked"), Kind.PUBLIC),
    "once": {"key": Kind.PUBLIC},
    "paces": {"by_format": Kind.PUBLIC},
    "permits": {"key": Kind.PUBLIC},
    "purges": dict.fromkeys(("erase", "erased_events", "records_max", "space_records", "used_permille"), Kind.PUBLIC)
    | dict.fromkeys(("failed_undo_queue", "key_digest", "until"), Kind.PUBLIC),
    "reservations": {"charge_key": Kind.PUBLIC, "key": Kind.PUBLIC},
    "scopes": {"key": Kind.PUBLIC},
    "settings_histories": {"setting": Kind.PUBLIC, "values": Kind.PUBLIC},
    "stream_chunks": _STREAM_KINDS,
    "stream_copies": {"chunk": Kind.PUBLIC},
    "streams": _STREAM_KINDS,
    "tasks": _HISTORY_KINDS | {"queue": Kind.PUBLIC},
    "undone_tasks": {"owner": Kind.PUBLIC},
    "tombstones": {"key_digest": Kind.PUBLIC},
    "unparkings": {"until": Kind.PUBLIC},
    "wait_reports": {"key": Kind.PUBLIC},
    "waits": {"key": Kind.PUBLIC},
}


@lru_cache(maxsize=4096)
def classify(source: str, field: str) -> Kind:
    """Return how to print a field, given in snake_case or camelCase."""
    name = re.sub(r"(?=[A-Z])", "_", field).lower()
    if _ALWAYS_PUBLIC.fullmatch(name):
        return Kind.PUBLIC
    if source not in TABLES and source not in OPERATIONS:
        return Kind.SECRET
    return _KINDS_BY_SOURCE.get(source.partition(".")[0], {}).get(name) or _KINDS.get(name, Kind.SECRET)

"""Import every module that declares tables, operations, queries or event types.

A module that a listed one imports need not be listed. The order does not matter.
"""

from __future__ import annotations

from importlib import import_module

_MODULES = {
    "core": ("audit", "events"),
    "tenancy": ("api_keys", "organizations", "spaces", "usage", "usage_history", "whoami"),
    "idempotency": ("state", "late_copies"),
    "runs": ("state", "handlers", "purge_handlers", "space_deletion", "tombstones"),
    "leasing": ("wait_queue", "waiter_outcomes"),
    "membership": ("changes", "feature_level", "genesis", "replacement", "restore"),
    "primitives.claims": ("state", "handlers"),
    "primitives.once": ("state", "handlers"),
    "primitives.pools": ("state", "grant_handlers", "handlers", "waiter_handlers"),
    "primitives.quotas": ("state", "handlers", "waiter_handlers"),
    "primitives.budgets": (
        "state",
        "handlers",
        "key_handlers",
        "keys",
        "reservation_handlers",
        "reservations",
        "spending_handlers",
        "spending_restore",
    ),
    "primitives.barriers": ("state", "handlers"),
    "primitives.timers": ("state", "cron_scheduling", "handlers", "schedule_handlers"),
    "primitives.work_limits": ("state", "handlers"),
    "primitives.queues": (
        "state",
        "activity",
        "dead_letters",
        "handlers",
        "lifecycle",
        "message_handlers",
        "receive_handlers",
        "unparking",
    ),
    "primitives.tasks": (
        "admission",
        "application_events",
        "failure_handlers",
        "handlers",
        "history_handlers",
        "history_query",
        "history_restore",
        "subscriptions",
    ),
    "primitives.groups": ("state", "handlers", "members", "notifications", "upgrade"),
    "primitives.holds": ("state", "handlers", "lease_handlers"),
    "primitives.calls": ("begin_handlers", "end_handlers"),
    "primitives.deadlocks": ("state", "handlers"),
    "primitives.deletion": ("handlers",),
    "diagnostics": ("alerts", "explain", "history", "queue_stats", "run_overview", "storage", "waiters", "watch"),
}

PRIMITIVES = tuple(
    import_module(f"{__package__}.{package}.{module}") for package, modules in _MODULES.items() for module in modules
)

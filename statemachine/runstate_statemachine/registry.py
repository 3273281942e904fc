"""Everything that the machine offers. A new primitive is one file, imported here."""

from __future__ import annotations

from runstate_statemachine.core import audit, events
from runstate_statemachine.diagnostics import alerts, explain, history, queue_stats, run_overview, waiters, watch
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import wait_queue, waiter_outcomes
from runstate_statemachine.membership import feature_level, genesis, replacement, restore
from runstate_statemachine.primitives.barriers import handlers as barrier_handlers
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.budgets import handlers as budget_handlers
from runstate_statemachine.primitives.budgets import reservation_handlers, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.claims import handlers as claim_handlers
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.groups import handlers as group_handlers
from runstate_statemachine.primitives.groups import members as group_members
from runstate_statemachine.primitives.groups import notifications
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.once import handlers as once_handlers
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.pools import grant_handlers
from runstate_statemachine.primitives.pools import handlers as pool_handlers
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools import waiter_handlers as pool_waiter_handlers
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import dead_letters, lifecycle, message_handlers, receive_handlers
from runstate_statemachine.primitives.queues import handlers as queue_handlers
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.quotas import handlers as quota_handlers
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas import waiter_handlers
from runstate_statemachine.primitives.tasks import admission, subscriptions
from runstate_statemachine.primitives.tasks import handlers as task_handlers
from runstate_statemachine.primitives.timers import cron_scheduling
from runstate_statemachine.primitives.timers import handlers as timer_handlers
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.work_limits import handlers as work_limit_handlers
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import handlers as run_handlers
from runstate_statemachine.runs import space_deletion
from runstate_statemachine.runs import state as runs
from runstate_statemachine.tenancy import api_keys, organizations, spaces, usage, whoami

PRIMITIVES = (
    genesis,
    replacement,
    restore,
    feature_level,
    organizations,
    spaces,
    space_deletion,
    api_keys,
    api_keys,
    audit,
    events,
    idempotency,
    runs,
    run_handlers,
    waiter_outcomes,
    wait_queue,
    wait_queue,
    claims,
    claim_handlers,
    claim_handlers,
    once,
    once_handlers,
    quotas,
    quota_handlers,
    waiter_handlers,
    pools,
    pools,
    pool_handlers,
    grant_handlers,
    grant_handlers,
    pool_waiter_handlers,
    budgets,
    reservations,
    reservations,
    budget_handlers,
    budget_handlers,
    reservation_handlers,
    barriers,
    barrier_handlers,
    work_limits,
    work_limit_handlers,
    queues,
    queue_handlers,
    queue_activity,
    lifecycle,
    message_handlers,
    message_handlers,
    receive_handlers,
    receive_handlers,
    dead_letters,
    dead_letters,
    subscriptions,
    task_handlers,
    admission,
    groups,
    group_members,
    notifications,
    group_handlers,
    group_handlers,
    timers,
    timer_handlers,
    timer_handlers,
    cron_scheduling,
    waiters,
    run_overview,
    explain,
    queue_stats,
    alerts,
    watch,
    history,
    whoami,
    usage,
)

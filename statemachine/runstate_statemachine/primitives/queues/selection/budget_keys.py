"""Admission of tasks that require a split budget.

Tasks of many runs share a dispatch bucket, so selection cannot check their keys. Admission does so for the task that it
has selected. If a key is short, the task is marked with that account, which moves it to a bucket of that key. There it
holds back no other key. Only keys that are short have a bucket.

The task is also *parked*: selection ignores its bucket until the account changes (see `unparking`).

A task that waiting cannot help fails instead, and can be retried.
"""

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.budgets import accounts, reservations
from runstate_statemachine.primitives.budgets.state import BUDGETS, Budget
from runstate_statemachine.primitives.queues import lifecycle, resources
from runstate_statemachine.primitives.queues.causes import FailureCause
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import DISPATCH, Message, awaiting_place
from runstate_statemachine.primitives.queues.resources import ResourceRequirements
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.errors import INSUFFICIENT_BUDGET, VALIDATION_FAILED, ApiError, ErrorCode

AWAITED_MAX = 1_000  # buckets that await a key, per queue and run tree; only for replaying logs of feature level 3
REASON = "budget_refused"


def resolve(context: Context, task: Message, wanted: ResourceRequirements) -> ResourceRequirements | None:
    """Return a selected task's requirements with the accounts of its keys, or None if it now waits or has failed."""
    for budget_id, amount in wanted.money():
        budget = context.rows(BUDGETS)[budget_id]
        if not budget.is_split:
            continue
        try:
            account = accounts.for_run(context, budget, context.rows(RUNS)[task.scope_id])
        except ApiError:
            text = f"needs the tag '{budget.by_tag}'; send the job from a run that has it"
            _fail(context, task, budget, text, VALIDATION_FAILED)
            return None
        if reservations.is_exhausted(context, account, amount):
            accounts.record_refusal(context, account, amount, task.scope_id)
            if account.per_run:
                _fail(context, task, account, "has too little left; raise this run's limit, and retry the job")
                return None
        wanted = wanted.with_account(account.id)
        if resources.shortage(context, wanted, "") is not None:
            _await_key(context, task, account)
            return None
    return wanted


def _await_key(context: Context, task: Message, account: Budget) -> None:
    if context.feature_level >= 4:
        lifecycle.transition(context, replace(task, awaits=account.id, parked=context.number()))
        return
    task = lifecycle.transition(context, replace(task, awaits=account.id))
    index = context.rows(MESSAGES).dispatch_index(DISPATCH)
    if index.kinds(awaiting_place(task.mailbox_id, task.path[0])) > AWAITED_MAX:
        _fail(context, task, account, "is short, and too many keys have waiting jobs; retry the job later")


def _fail(context: Context, task: Message, account: Budget, text: str, error: ErrorCode = INSUFFICIENT_BUDGET) -> None:
    """`text` is stored, so it uses neither the text of an `ApiError` nor `repr`, which depends on Unicode tables."""
    cause = (
        FailureCause(error.code, account.name, account.key, exhausted=True).stored()
        if context.feature_level >= 4
        else UNSET
    )
    lifecycle.give_up(context, task, f"{REASON}: budget '{account.full_name}' {text}", cause=cause)

"""Refuse a paid call that a durable job cannot record, and would therefore pay for again at each replay."""

from __future__ import annotations

from runstate._core.runtime.checking import refuse_in_check
from runstate.durable.history.rules import HANDLER
from runstate.durable.state.refusing import failing_job
from runstate.durable.state.routines import ROUTINE
from runstate.llm.accounts.accounting import Account
from runstate.llm.refusals import before_sending


def require_step(account: Account, what: str, alternative: str = "") -> None:
    """Raise ConfigError, and fail the job, if no step's result covers the call. `alternative` says how to record it."""
    refuse_in_check(f"uses {what}")
    routine = ROUTINE.get()
    if routine is not None and routine.number == HANDLER and not routine.execution.store.origin.has_bare_meter_calls:
        with before_sending():
            raise failing_job(
                f"{account.label}: a durable job does not record {what}, so each replay would pay again. Move it into "
                f"a @runstate.step that returns the response{alternative and ', or '}{alternative}."
            )
    account.warn_if_unrecorded(what, alternative)

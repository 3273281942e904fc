"""Mark the code that sends a call for a meter, so that `Meter.instrument` does not charge that call again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from runstate._core.work.call_tracking import setting
from runstate.errors import ConfigError
from runstate.llm.accounts.accounting import Account
from runstate.llm.refusals import before_sending


@dataclass
class _Sending:
    account: Account
    is_instrumented: bool
    is_block: bool
    is_open: bool = True  # a task that inherits the mark can outlive its block


_SENDING: ContextVar[_Sending | None] = ContextVar("runstate_sending", default=None)


@contextmanager
def sending_for(account: Account, *, is_instrumented: bool = False, is_block: bool = False) -> Iterator[None]:
    """Surround the sending of a call that a meter has admitted. `is_block` says that `Meter.call` has."""
    mark = _Sending(account, is_instrumented, is_block)
    try:
        with setting(_SENDING, mark):
            yield
    finally:
        mark.is_open = False


def is_metered() -> bool:
    """Return whether a meter has admitted the caller's request."""
    mark = _SENDING.get()
    return mark is not None and mark.is_open


def is_in_block() -> bool:
    """Return whether a `Meter.call` block charges the caller's request."""
    mark = _SENDING.get()
    return mark is not None and mark.is_open and mark.is_block


def is_instrumented_by(account: Account) -> bool:
    """Return whether a meter's `instrument` has admitted the caller's request. Raise ConfigError if another's has."""
    mark = _SENDING.get()
    if mark is None or not (mark.is_open and mark.is_instrumented):
        return False
    if mark.account is not account:
        with before_sending():
            raise ConfigError(
                f"{account.label}: the call was not sent, because {mark.account.label} instruments its server and "
                "would charge it too. Use one Meter object, or make this one's transport the outermost of its client."
            )
    return True

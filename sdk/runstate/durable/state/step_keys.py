"""Derive the idempotency key of a step from its start. A started step must keep its key, or it could pay twice."""

from __future__ import annotations

from typing import Any

from runstate._core.identity.keys import hash_args
from runstate.durable.history.rules import Record
from runstate.durable.state.routines import Routine

PREFIX_CHARACTERS = 22  # which leaves seven digits for the number


def key_fields(routine: Routine, call_key: str) -> dict[str, Any]:
    """Return the fields of a new start that determine its idempotency key."""
    # After a restore from a backup, another call can get the start's number, and must not get its idempotency key.
    suffix = f"-{hash_args([routine.key, call_key])[:8]}"
    return {"suffix": suffix, "shortKey": True}


def step_key(history_id: str, start: Record) -> str:
    """Return a step's idempotency key. The manual promises at most 39 characters for a short one."""
    prefix = hash_args([history_id])[:PREFIX_CHARACTERS] if start.body.get("shortKey") else history_id
    return f"{prefix}/{start.number}{start.body.get('suffix', '')}"

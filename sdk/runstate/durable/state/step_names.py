"""Know which steps this process defines, so that a failure hook can notice one that a deploy has renamed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate.durable.state.routines import RUNNING, Execution

NAMES_MAX = 10_000  # a program may compute the names of its steps

_defined: dict[str, bool] = {}  # by name, whether that was outside any job, so that the same code always defines it


def define(name: str) -> None:
    if len(_defined) < NAMES_MAX:
        _defined.setdefault(name, not RUNNING)


def start_fields(execution: Execution, name: str) -> dict[str, Any]:
    """Return the fields of a step's start that `is_gone` needs."""
    return {"isStatic": True} if execution.settings.has_undo and _defined.get(name) else {}


def is_gone(name: str, start: Mapping[str, Any]) -> bool:
    """Return whether only other code than this can have recorded a step, given the body of its start."""
    return "isStatic" in start and name not in _defined

"""Each operation and query requires its documented permission. New ones must be added here."""

from __future__ import annotations

import pytest

import runstate_statemachine.registry  # noqa: F401
from runstate_statemachine.core.declarations import (
    ADMIN,
    ANY,
    CONTENT_OR_ADMIN,
    OPERATIONS,
    QUERIES,
    READ,
    WORK,
    WORK_OR_READ,
    Access,
    Permission,
)

SETTINGS = frozenset({Permission.RESOURCE_CONFIG})
RESOURCES = ("allowances", "permits", "budgets", "mailboxes", "work-limits")
VERBS = ("create", "declare", "change", "resize", "delete", "pause", "resume")
CONFIGURED = {f"{resource}.{verb}" for resource in RESOURCES for verb in VERBS}
CONFIGURED |= {"budgets.set-key-limit", "budgets.restore-key", "budgets.restore-spending"}
TAKEN_FROM_A_QUOTA = {"allowances.consume", "allowances.wait", "allowances.cool-down"}
BY_FORCE = {"claims.revoke"}


@pytest.mark.parametrize("name", sorted(name for name, one in OPERATIONS.items() if one.access is Access.SPACE))
def test_operation_requires_its_documented_permission(name: str) -> None:
    permissions = OPERATIONS[name].permissions
    if name.startswith("keys.") or name in BY_FORCE:
        assert permissions == ADMIN
    elif name in CONFIGURED | TAKEN_FROM_A_QUOTA:
        assert permissions == SETTINGS
    elif name == "allowances.cancel-waiter":  # permission to wait or to work also allows cancelling
        assert permissions == SETTINGS | WORK
    else:
        assert permissions == WORK


@pytest.mark.parametrize("name", sorted(name for name, one in QUERIES.items() if one.access is not Access.OPERATOR))
def test_query_requires_its_documented_permission(name: str) -> None:
    declared = QUERIES[name]
    if declared.access is Access.KEY:
        assert declared.permissions == ANY
    elif name.startswith("keys."):
        assert declared.permissions == ADMIN
    elif name.startswith(("events.", "ops.", "questions.")):
        assert declared.permissions == READ
    elif name == "tasks.steps":  # `content` or `admin` alone can read bodies
        assert declared.permissions == WORK_OR_READ | CONTENT_OR_ADMIN
    elif name == "tasks.export":
        assert declared.permissions == CONTENT_OR_ADMIN
    elif name == "messages.failure":
        assert declared.permissions == WORK | CONTENT_OR_ADMIN
    else:
        assert declared.permissions == WORK_OR_READ

"""Delete a space: disable it immediately, then remove its records in bounded steps.

From the deleting entry on, the space is not found and its API keys are rejected. The steps remove its runs with their
contents, then space-level records and API keys, then events, and finally the space itself. Audit rows are retained.
"""

import msgspec

from runstate_statemachine.core import cleanup_hooks, events
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Id, Record, Request, Response
from runstate_statemachine.store.tables import Due, Table
from runstate_statemachine.tenancy import api_keys, metering, spaces
from runstate_statemachine.tenancy.spaces import SPACES

STEP_RECORDS = 256


class Deletion(Record, frozen=True):
    """A space deletion in progress. `at_ms` is the lease time of the next step."""

    space: str
    at_ms: int


def _step(context: Context, deletion: Deletion) -> None:
    space = deletion.space
    context.space = space
    left = STEP_RECORDS
    while left > 0 and (run := context.rows(runs.RUNS).first(runs.IN_SPACE, space)) is not None:
        left -= runs.remove_subtree(context, run.id, left)  # the oldest run is always a root
    left -= cleanup_hooks.purge_space(context, space, max(left, 0))
    left -= events.remove(context.store, space, max(left, 0))
    if left > 0:
        metering.transfer_to_organization(context, space)
        context.rows(SPACES).delete(space)
        context.rows(DELETIONS).delete(space)
    else:
        context.rows(DELETIONS).put(msgspec.structs.replace(deletion, at_ms=context.lease_now_ms + 1))


DELETIONS = Table(
    "space_deletions",
    Deletion,
    key=lambda d: d.space,
    due=(Due("spaces.delete", "lease", at=lambda d: d.at_ms, run=_step),),
)

cleanup_hooks.register_space("keys", cleanup_hooks.delete_step(api_keys.KEYS, api_keys.IN_SPACE))


class DeleteSpace(Request, frozen=True):
    space_id: Id


class Deleted(Response, frozen=True):
    id: str
    deleted: bool


@operation("spaces.delete", "DELETE /spaces/{spaceId}", access=Access.OPERATOR, urgent=True, errors=(NOT_FOUND,))
def delete(context: Context, request: DeleteSpace) -> Deleted:
    """Delete a space and all of its data. Its keys stop working immediately; data is removed in the background."""
    space = spaces.find(context, request.space_id)
    context.rows(SPACES).put(msgspec.structs.replace(space, deleted=True))
    context.rows(DELETIONS).put(Deletion(space=space.id, at_ms=context.lease_now_ms))
    return Deleted(id=space.id, deleted=True)

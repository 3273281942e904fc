"""Run the handlers of several operations as the steps of one operation.

The steps share one authentication, one idempotency record and one log operation, which cost more than most handlers.

A successful response is part of the chain digest. It may therefore contain the code of a failed step, but never its
message or details, which a later build may change.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from runstate_statemachine.core.context import Context
from runstate_statemachine.schema.errors import ApiError

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

ITEMS_MAX = 256  # in the request of a bulk operation
CHANGES_MAX = 1_000  # record changes after which a bulk operation stops
ENTRY_CHANGES_MAX = 8_192  # the same for its log entry, which can hold many bulk operations
ENTRY_WORK_MAX = 512  # also after this much `Work` by the operations of its entry


def run_step(
    context: Context, handler: Callable[[Context, RequestT], ResponseT], request: RequestT
) -> ResponseT | ApiError:
    """Run a handler, and return its response. If it rejects the request, roll back its changes and return the error.

    A step that changes something counts against the plan like a separate operation.
    """
    store = context.store
    mark, event_mark = len(store.changes), len(store.events)
    sequence, unmetered = context.sequence, context.unmetered_changes
    try:
        response = handler(context, request)
    except ApiError as error:
        store.undo(mark, event_mark)
        context.sequence, context.unmetered_changes = sequence, unmetered
        if error.record is not None:
            error.record(context)
            context.unmetered_changes += len(store.changes) - mark + len(store.events) - event_mark
        return error.with_traceback(None)  # the caller's frame would form a reference cycle with it
    if len(store.changes) - mark + len(store.events) - event_mark > context.unmetered_changes - unmetered:
        context.metered_steps += 1
    return response


def bounded(context: Context, items: Iterable[RequestT]) -> Iterator[RequestT]:
    """Yield a bulk operation's items until it or its entry has done too much work. The first always passes."""
    changes = context.store.changes
    limit = min(len(changes) + CHANGES_MAX, ENTRY_CHANGES_MAX)
    work, by_work = context.store.work, context.feature_level >= 4
    for item in items:
        yield item
        if len(changes) >= limit or (by_work and work.done() >= ENTRY_WORK_MAX):
            return

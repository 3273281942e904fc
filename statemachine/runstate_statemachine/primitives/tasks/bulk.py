"""Submit or admit several tasks in one operation, with the same effect as one operation for each.

Like write(2), a bulk operation can handle only a prefix of what was asked. The client then asks again for the rest.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from runstate_statemachine.core import steps
from runstate_statemachine.core.context import Context
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.tenancy import spaces

ItemT = TypeVar("ItemT")
ResponseT = TypeVar("ResponseT")


def run_until_rejected(
    context: Context, handler: Callable[[Context, ItemT], ResponseT], items: Iterable[ItemT]
) -> Iterator[ResponseT]:
    """Yield the handler's response for each item. Stop at a rejection, and raise it if it is the first item's.

    As a separate operation would be, an item is rejected if it adds data to a full space.
    """

    def handle_if_it_fits(context: Context, item: ItemT) -> ResponseT:
        guard = spaces.guard_if_full(context)
        response = handler(context, item)
        if guard is not None:
            guard.check()
        return response

    for position, item in enumerate(steps.bounded(context, items)):
        response = steps.run_step(context, handle_if_it_fits, item)
        if isinstance(response, ApiError):
            if position == 0:
                raise response
            return
        yield response

"""Return parked tasks to admission when their budget key may have money again.

Invariant: the account of a parked task is short, or a due item is about to unpark the task. Unparking checks nothing,
because admission parks a task again if necessary. It undoes one parking, so it never costs more than those did.
"""

from itertools import islice, takewhile

from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import PARKED_ON_BUDGET, PARKED_ON_KEY
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Table

AT_ONCE = 4  # tasks unparked by the change itself, so that the next poll finds work
STEP_RECORDS = 256  # and by each later step


class Unparking(Record, frozen=True):
    """The tasks that remain to be unparked.

    Attributes:
        account_id: The account of one key, or a budget's ID for all its keys.
        until: The last value of `Message.parked` that it covers. Later tasks were parked after the change.
        at_ms: The lease time of the next step.
    """

    account_id: str
    until: int
    at_ms: int


def _unpark(context: Context, account_id: str, until: int, most: int) -> None:
    tasks, pending = context.rows(MESSAGES), context.rows(UNPARKINGS)
    index = PARKED_ON_BUDGET if budgets.split_id(account_id)[1] is None else PARKED_ON_KEY
    found = list(islice(takewhile(lambda task: index.order(task) <= until, tasks.ordered(index, account_id)), most + 1))
    for task in found[:most]:
        tasks.put(replace(task, parked=0))
    if len(found) > most:
        pending.put(Unparking(account_id, until, context.lease_now_ms + 1))
    elif account_id in pending:
        pending.delete(account_id)


def _start(context: Context, account_id: str) -> None:
    _unpark(context, account_id, context.latest_number(), AT_ONCE)


def _step(context: Context, unparking: Unparking) -> None:
    _unpark(context, unparking.account_id, unparking.until, STEP_RECORDS)


UNPARKINGS = Table(
    "unparkings",
    Unparking,
    key=lambda u: u.account_id,
    due=(Due("messages.unpark", "lease", at=lambda u: u.at_ms, run=_step),),
)

budgets.KEY_OBSERVERS.append(_start)

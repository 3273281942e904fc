"""Start the retention period of the undecided groups that exist when the cluster is raised to feature level 4.

Their records do not say when they were last active, so their age counts from the raise.
"""

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.state import GROUPS, UNDATED
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Table


class Upgrade(Record, frozen=True):
    """The single due item that dates these groups. `at_ms` is the lease time of its next step."""

    at_ms: int


def _schedule(context: Context) -> None:
    if context.rows(GROUPS).count(UNDATED, ""):
        context.rows(UPGRADES).put(Upgrade(context.lease_now_ms + 1))


def _step(context: Context, upgrade: Upgrade) -> None:
    context.rows(UPGRADES).delete(UPGRADES.key(upgrade))
    found, _ = cleanup_hooks.take(context, GROUPS, UNDATED, "", groups.STEP_RECORDS)
    for group in found:
        context.space = group.space
        groups.restart_retention(context, group)
    _schedule(context)


UPGRADES: Table[Upgrade] = Table(
    "group_upgrades",
    Upgrade,
    key=lambda _: "groups",
    due=(Due("groups.upgrade", "lease", at=lambda u: u.at_ms, run=_step),),
)

cleanup_hooks.register_level("groups", 4, _schedule)

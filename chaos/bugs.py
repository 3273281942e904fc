"""Known bugs, put back on purpose: `python -m chaos.bugs NAME node --config …` is a node that has this one.

They are kept so that the suite can be tested: a checker that lets one of them pass proves nothing. Each replaces one
function of the product in the process that runs it; nothing here is ever imported by a node that is meant to work.
"""

import itertools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from runstate_api import cli
from runstate_api.longpoll.watchers import WatchRegistry
from runstate_cluster.raft.replication import Replication
from runstate_cluster.replica.sync_policy import SyncPolicy
from runstate_cluster.wal.log import Wal
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.diagnostics.watch import Filter
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.primitives.timers import state as timers

SYNCED = 1_000  # one turn of so many, where a sync is skipped

BUGS: dict[str, Callable[[], None]] = {}


def bug(put_back: Callable[[], None]) -> Callable[[], None]:
    """Enter it under its name."""
    BUGS[put_back.__name__.replace("_", "-")] = put_back
    return put_back


def replace(owner: Any, name: str, make: Callable[[Any], Any]) -> None:
    """Put another function in the place of one that must be there. make: is given the old one."""
    setattr(owner, name, make(getattr(owner, name)))


def sometimes(turns: int, lied: Callable[..., Any]) -> Callable[[Any], Any]:
    """The old function every so many turns, and the other one meanwhile."""
    count = itertools.count()

    def make(old: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *given: (lied if next(count) % turns else old)(*given)

    return make


@bug
def acknowledge_before_the_sync() -> None:
    """What is in memory counts as being on disk, where it comes now and then."""
    replace(SyncPolicy, "sync", lambda old: sometimes(SYNCED, lambda durability: None)(_sync))
    replace(Wal, "dirty", lambda old: property(lambda journal: False))
    replace(SyncPolicy, "start_background", lambda old: lambda durability, callers: False)
    replace(Wal, "durable_index", lambda old: property(lambda journal: journal.last_index))
    replace(Wal, "durable_term", lambda old: property(Wal.getCurrentTerm))
    replace(Wal, "durable_vote", lambda old: property(Wal.getVotedForNodeId))


def _sync(durability: SyncPolicy) -> None:
    durability._syncer.run()


@bug
def unconfirmed_read() -> None:
    """A leader answers reads without asking whether it leads still."""
    replace(Replication, "confirmed_round", lambda old: lambda replication: replication.round + 1)


@bug
def reuse_a_generation() -> None:
    """The next owner gets the fencing number of the one before."""

    def make(grant: Callable[..., Lease]) -> Callable[..., Lease]:
        def granted(context: Context, thing: str, generation: int, *more: Any, **options: Any) -> Lease:
            return grant(context, thing, max(1, generation - 1), *more, **options)

        return granted

    replace(leases, "grant", make)


@bug
def lapse_early() -> None:
    """A lease ends after a tenth of its time, while its owner believes in it."""

    def make(lend: Callable[..., Lease]) -> Callable[..., Lease]:
        def lent(view: View, *more: Any, **options: Any) -> Lease:
            lease, now_ms = lend(view, *more, **options), view.lease_now_ms
            return msgspec.structs.replace(lease, deadline_ms=now_ms + (lease.deadline_ms - now_ms) // 10)

        return lent

    replace(leases, "grant", make)
    replace(leases, "extended", make)


@bug
def forget_answers() -> None:
    """A repeat with the same idempotency key is executed again."""
    replace(idempotency, "recall", lambda old: lambda view, key, fingerprint: None)


@bug
def hand_out_after_cancel() -> None:
    """A cancelled task is called so, and handed out all the same."""

    def cancel(context: Context, task: Message, reason: str) -> Message:
        return msgspec.structs.replace(task, state="CANCELLED")

    replace(lifecycle, "cancel", lambda old: cancel)


@bug
def one_slot_too_many() -> None:
    """A pool gives one unit more than it has."""
    replace(pools, "spare_units", lambda spare: lambda view, pool: spare(view, pool) + 1)


@bug
def charge_twice() -> None:
    """Settling again with the same key charges again."""

    def make(recall: Callable[..., Any]) -> Callable[..., Any]:
        return lambda view, reservation_id, action, work_key: (
            None if action == reservations.SETTLE else recall(view, reservation_id, action, work_key)
        )

    replace(reservations, "find_response", make)


@bug
def decide_too_early() -> None:
    """A group of tasks is decided with one accepted task less than it needs."""

    def make(decision: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        return lambda group, there: decision(
            msgspec.structs.replace(group, threshold=max(1, (group.threshold or 1) - 1)), there
        )

    replace(groups, "decision", make)


@bug
def wake_too_early() -> None:
    """A timer fires after a quarter of its time."""

    def make(arm: Callable[..., Any]) -> Callable[..., Any]:
        def armed(context: Context, scope: Any, name: str | None, fire_at_ms: int, *more: Any) -> Any:
            now_ms = context.wall_now_ms
            return arm(context, scope, name, now_ms + (fire_at_ms - now_ms) // 4, *more)

        return armed

    replace(timers, "arm", make)


@bug
def lose_a_wake() -> None:
    """Every other entry wakes none of those who wait for what it changed."""
    replace(WatchRegistry, "_on_applied", sometimes(2, lambda hub, index, applied: None))


@bug
def miss_an_event() -> None:
    """Now and then an event is passed over for a reader."""
    replace(Filter, "matches", lambda matches: sometimes(100, matches)(lambda events, event: False))


def main(arguments: Sequence[str]) -> int:
    name, *rest = arguments
    BUGS[name]()
    sys.argv = ["runstate", *rest]
    return cli.main()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Injected bugs that test the suite's checkers.

`python -m chaos.bugs NAME node --config …` starts a node with the named bug. Each bug patches server functions in that
process only. The server never imports this module.
"""

import itertools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from runstate_api import cli
from runstate_api.dispatch.proposals import WritePath
from runstate_api.longpoll.watchers import WatchRegistry
from runstate_cluster.raft.replication import Replication
from runstate_cluster.replica.sync_policy import SyncPolicy
from runstate_cluster.wal.log import Wal
from runstate_statemachine.core import audit
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.diagnostics import watch
from runstate_statemachine.diagnostics.watch import Filter
from runstate_statemachine.idempotency import late_copies
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import keyed, leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.machine import Outcome
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.budgets.reservation_handlers import Settle
from runstate_statemachine.primitives.calls import end_handlers
from runstate_statemachine.primitives.groups import postponement, sending
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories import waits
from runstate_statemachine.primitives.histories.records import RECORDS, History, HistoryRecord
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.once.state import ONCE, Once
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import deliveries, lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas.state import QUOTAS
from runstate_statemachine.primitives.streams import handlers as stream_handlers
from runstate_statemachine.primitives.streams import task_streams
from runstate_statemachine.primitives.streams.state import STREAMS, Stream
from runstate_statemachine.primitives.tasks import history_handlers, hooks, retries, submission
from runstate_statemachine.primitives.timers import scheduled_tasks
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.runs import handlers as run_handlers
from runstate_statemachine.runs import state as runs

SYNC_EVERY = 1_000  # the sync bug skips all but one in this many syncs

BUGS: dict[str, Callable[[], None]] = {}


def bug(inject: Callable[[], None]) -> Callable[[], None]:
    """Register a bug under its function name, with hyphens for underscores."""
    BUGS[inject.__name__.replace("_", "-")] = inject
    return inject


def replace(owner: Any, name: str, make: Callable[[Any], Any]) -> None:
    """Replace an existing attribute with `make(original)`."""
    setattr(owner, name, make(getattr(owner, name)))


def sometimes(period: int, substitute: Callable[..., Any]) -> Callable[[Any], Any]:
    """Return a patch that calls the original function once in `period` calls, and `substitute` otherwise."""
    count = itertools.count()

    def make(old: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *given: (substitute if next(count) % period else old)(*given)

    return make


@bug
def acknowledge_before_the_sync() -> None:
    """Buffered WAL entries count as durable, and are only occasionally synced."""
    replace(SyncPolicy, "sync", lambda old: sometimes(SYNC_EVERY, lambda policy: None)(_sync))
    replace(Wal, "dirty", lambda old: property(lambda wal: False))
    replace(SyncPolicy, "start_background", lambda old: lambda policy, callers: False)
    replace(Wal, "durable_index", lambda old: property(lambda wal: wal.last_index))
    replace(Wal, "durable_term", lambda old: property(Wal.getCurrentTerm))
    replace(Wal, "durable_vote", lambda old: property(Wal.getVotedForNodeId))


def _sync(policy: SyncPolicy) -> None:
    policy._syncer.run()


@bug
def unconfirmed_read() -> None:
    """The leader serves reads without confirming its leadership."""
    replace(Replication, "confirmed_round", lambda old: lambda replication: replication.round + 1)


@bug
def unconfirmed_result() -> None:
    """A node serves a known once result from its own state, without a ReadIndex."""

    async def take_shortcut(writes: WritePath, *request: Any) -> Outcome | None:
        found = writes._shortcut(*request)
        return None if found is None else Outcome(200, "", msgspec.json.encode(found), writes.replica.machine.index, 0)

    replace(WritePath, "take_shortcut", lambda old: take_shortcut)


@bug
def reuse_a_generation() -> None:
    """A new owner receives the previous owner's generation."""

    def make(grant: Callable[..., Lease]) -> Callable[..., Lease]:
        def granted(context: Context, thing: str, generation: int, *more: Any, **options: Any) -> Lease:
            return grant(context, thing, max(1, generation - 1), *more, **options)

        return granted

    replace(leases, "grant", make)


@bug
def lapse_early() -> None:
    """A lease expires after a tenth of its duration, while its owner still considers it valid."""

    def make(lend: Callable[..., Lease]) -> Callable[..., Lease]:
        def lent(view: View, *more: Any, **options: Any) -> Lease:
            lease, now_ms = lend(view, *more, **options), view.lease_now_ms
            return msgspec.structs.replace(lease, deadline_ms=now_ms + (lease.deadline_ms - now_ms) // 10)

        return lent

    replace(leases, "grant", make)
    replace(leases, "extended", make)


@bug
def forget_answers() -> None:
    """A retry with the same idempotency key is executed again."""
    replace(idempotency, "recall", lambda old: lambda view, key, fingerprint: None)


@bug
def hand_out_after_cancel() -> None:
    """A task is reported as cancelled but is still delivered."""

    def cancel(context: Context, task: Message, reason: str, **options: Any) -> Message:
        return msgspec.structs.replace(task, state="CANCELLED")

    replace(lifecycle, "cancel", lambda old: cancel)


@bug
def forget_without_fencing() -> None:
    """The first holder of a forgotten once key receives the token and generation of the last holder."""

    def make_forget(forget: Callable[[Context, Once], Once]) -> Callable[[Context, Once], Once]:
        return lambda context, old: context.rows(ONCE).put(
            msgspec.structs.replace(forget(context, old), lease=old.lease)
        )

    def make_hold(hold: Callable[..., Once]) -> Callable[..., Once]:
        def held(context: Context, run: Any, key: str, old: Once | None, *more: Any) -> Once:
            new = hold(context, run, key, old, *more)
            if old is None or not old.handed_back:
                return new
            lease = msgspec.structs.replace(new.lease, token=old.lease.token, generation=old.lease.generation)
            return context.rows(ONCE).put(msgspec.structs.replace(new, lease=lease))

        return held

    replace(once, "forget", make_forget)
    replace(once, "hold", make_hold)


@bug
def replay_a_forget() -> None:
    """A retried forget request deletes the next result too."""

    def make(recall: Callable[..., Any]) -> Callable[..., Any]:
        def recalled(view: View, key: str, fingerprint: bytes) -> Any:
            stored = recall(view, key, fingerprint)
            return None if stored is not None and b'"FORGOTTEN"' in stored.body else stored

        return recalled

    replace(idempotency, "recall", make)


@bug
def ignore_the_ttl() -> None:
    """A result that has a TTL expires at once."""
    replace(once, "has_expired", lambda old: lambda view, key: key.expires_at_ms is not None)
    replace(submission, "has_expired", lambda old: lambda view, task: old(view, _without_ttl(task)))


def _without_ttl(task: Message) -> Message:
    return msgspec.structs.replace(task, ttl_ms=0) if task.ttl_ms else task


@bug
def restart_generations() -> None:
    """A key whose record was deleted starts again at the first generation."""
    replace(runs, "raise_generation_floor", lambda old: lambda context, scope_id, generation: None)


@bug
def ignore_the_submission_id() -> None:
    """A repeated submission creates another task once the TTL of the first has passed."""
    replace(submission, "find_existing", lambda find: lambda *given: find(*given[:5]))


@bug
def create_a_child_twice() -> None:
    """A request for a keyed child occasionally misses the existing one, and creates another without the key."""

    def make(find: Callable[[Context, Any], Any]) -> Callable[[Context, Any], Any]:
        def found(context: Context, request: Any) -> Any:
            run = find(context, request)
            if run is None or not request.tags or context.wall_now_ms % 10:
                return run
            return runs.add(context, None, None, parent=runs.find(context, request.parent_id))

        return found

    replace(run_handlers, "_find_by_key", make)


@bug
def retry_twice() -> None:
    """Each retry of a failed task creates another successor."""

    def make(retry: Callable[[Context, Message], Any]) -> Callable[[Context, Message], Any]:
        def retried(context: Context, task: Message) -> Any:
            run = retries.destination(context, task.scope_id)
            if task.retried_as is msgspec.UNSET or run is None:
                return retry(context, task)
            first = context.rows(MESSAGES)[task.retried_as]
            second = lifecycle.build(
                context,
                context.rows(QUEUES)[task.mailbox_id],
                run,
                task=True,
                key=f"{task.key}/{context.number()}",
                payload=task.payload,
            )
            second = msgspec.structs.replace(second, generation=first.generation, retry_of=task.id)
            return lifecycle.add(context, second, generation=first.generation or 1, retryOf=task.task_id), True

        return retried

    replace(retries, "retry", make)


@bug
def retry_without_fencing() -> None:
    """The first holder of a retried task receives the token and generation of the failed task's last holder."""

    def make(deliver: Callable[..., Message]) -> Callable[..., Message]:
        def delivered(context: Context, message: Message, **options: Any) -> Message:
            task, rows = deliver(context, message, **options), context.rows(MESSAGES)
            old = None if task.retry_of is msgspec.UNSET or task.attempt > 1 else rows[task.retry_of].lease
            if old is None or task.lease is None:
                return task
            lease = msgspec.structs.replace(task.lease, token=old.token, generation=old.generation)
            return rows.put(msgspec.structs.replace(task, lease=lease))

        return delivered

    replace(deliveries, "deliver", make)


@bug
def skip_the_audit() -> None:
    """Retries and forgets leave no audit record."""

    def make(record: Callable[..., None]) -> Callable[..., None]:
        return lambda context, declared, *more: (
            None if declared.name.startswith(("tasks.retry", "once.forget")) else record(context, declared, *more)
        )

    replace(audit, "record", make)


@bug
def one_slot_too_many() -> None:
    """A pool grants one unit above its capacity."""
    replace(pools, "spare_units", lambda spare: lambda view, pool: spare(view, pool) + 1)


@bug
def charge_twice() -> None:
    """A retried settlement charges again."""

    def make(recall: Callable[..., Any]) -> Callable[..., Any]:
        return lambda view, reservation_id, action, work_key: (
            None if action == reservations.SETTLE else recall(view, reservation_id, action, work_key)
        )

    replace(reservations, "find_response", make)


@bug
def release_at_expiry() -> None:
    """An expired hold is released, although it asked to be charged."""
    replace(reservations, "expire", lambda old: reservations.release)


@bug
def settle_a_call_for_free() -> None:
    """A reservation that is settled as a step of `POST /calls/end` is charged nothing."""

    def make(run_step: Callable[..., Any]) -> Callable[..., Any]:
        def ran(context: Context, handler: Any, step: Any) -> Any:
            free = isinstance(step, Settle)
            return run_step(context, handler, msgspec.structs.replace(step, amount="0") if free else step)

        return ran

    replace(end_handlers, "run_step", make)


@bug
def refund_too_much() -> None:
    """A correction refunds the whole take, including the units that were used."""

    def make(refund: Callable[..., Any]) -> Callable[..., Any]:
        return lambda rate, meter, units, *times_ms: refund(rate, meter, rate.limit, *times_ms)

    replace(algorithms, "refund", make)


@bug
def expire_a_busy_key() -> None:
    """Keys are checked every second, and a quota's key loses its usage even if it is not idle."""

    def make(keep: Callable[..., None]) -> Callable[..., None]:
        def kept(context: Context, table: Any, record: Any, until_ms: int = 0) -> None:
            if table is QUOTAS:
                record = msgspec.structs.replace(record, meter=algorithms.Meter())
            keep(context, table, record)

        return kept

    replace(keyed, "IDLE_MS", lambda old: 1_000)
    replace(keyed, "keep", make)


@bug
def decide_too_early() -> None:
    """A task group is finalized one accepted result short."""

    def make(decision: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        return lambda group, there: decision(
            msgspec.structs.replace(group, threshold=max(1, (group.threshold or 1) - 1)), there
        )

    replace(groups, "decision", make)


@bug
def wake_too_early() -> None:
    """A timer fires after a quarter of its delay."""

    def make(arm: Callable[..., Any]) -> Callable[..., Any]:
        def armed(context: Context, scope: Any, name: str | None, fire_at_ms: int, *more: Any) -> Any:
            now_ms = context.wall_now_ms
            return arm(context, scope, name, now_ms + (fire_at_ms - now_ms) // 4, *more)

        return armed

    replace(timers, "arm", make)


@bug
def exceed_the_partition_cap() -> None:
    """A partition with a cap above 1 runs one job too many."""

    def make(add: Callable[..., Message]) -> Callable[..., Message]:
        def added(context: Context, task: Message, **facts: Any) -> Message:
            cap = task.per_partition or 0
            return add(context, msgspec.structs.replace(task, per_partition=cap + 1) if cap > 1 else task, **facts)

        return added

    replace(lifecycle, "add", make)


@bug
def requeue_at_the_back() -> None:
    """A job whose lease expired loses its position in its partition."""

    def make(expire: Callable[[Context, Message], None]) -> Callable[[Context, Message], None]:
        return lambda context, task: expire(
            context, msgspec.structs.replace(task, ready_ms=context.lease_now_ms) if task.partition else task
        )

    replace(lifecycle, "_expire_lease", make)


@bug
def miss_a_scheduled_time() -> None:
    """A schedule omits the time after each firing."""
    replace(timers, "next_occurrence", lambda old: lambda seconds, *times_ms: old(seconds, *times_ms) + seconds * 1000)


@bug
def submit_a_time_twice() -> None:
    """Each firing of a schedule submits a second job."""

    def make(submit: Callable[..., Message]) -> Callable[..., Message]:
        def submitted(scope_id: str, scheduled: Any, context: Context, at_ms: int) -> Message:
            submit(scope_id, scheduled, context, at_ms + 1)
            return submit(scope_id, scheduled, context, at_ms)

        return submitted

    replace(scheduled_tasks, "submit", make)


@bug
def ignore_an_early_wake() -> None:
    """A wake has no effect while the job's handler is running."""
    replace(lifecycle, "wake", lambda old: lambda context, task: task if task.state == "LEASED" else old(context, task))


@bug
def ignore_a_late_message() -> None:
    """A postponement overlooks the messages that were sent during the delivery."""
    replace(waits, "has_answer", lambda old: lambda *given: False)


@bug
def append_without_fencing() -> None:
    """Any token can append to the history of a running job."""
    replace(history_handlers, "find_leased", _with_any_token)


def _with_any_token(find: Callable[[View, str, str], Message]) -> Callable[[View, str, str], Message]:
    def found(view: View, message_id: str, token: str) -> Message:
        task = view.rows(MESSAGES).get(message_id)
        return find(view, message_id, task.lease.token if task and task.lease else token)

    return found


@bug
def ignore_an_ended_child() -> None:
    """A postponement overlooks the awaited jobs that ended during the delivery."""

    def make(store_waits: Callable[..., bool]) -> Callable[..., bool]:
        def overlook(*given: Any) -> bool:
            store_waits(*given)
            return False

        return overlook

    replace(postponement, "_store_waits", make)


@bug
def skip_the_hook_of_a_running_job() -> None:
    """A job that is cancelled while it is running gets no failure hook."""
    observe = hooks._task_ended

    def skip(context: Context, before: Message, task: Message) -> None:
        if (before.state, task.state) != ("LEASED", "CANCELLED"):
            observe(context, before, task)

    hooks._task_ended = skip
    lifecycle.FAILURE_OBSERVERS[:] = [skip]


@bug
def accept_a_second_answer() -> None:
    """A question that has an answer takes another."""
    replace(sending, "answer_state", lambda old: lambda *given: old(*given).replace("answered", "open"))


@bug
def time_out_an_answered_question() -> None:
    """A worker can record a timeout for a question that has an answer."""

    def make(append: Callable[..., History]) -> Callable[..., History]:
        def appended(context: Context, history: History, record: HistoryRecord) -> History:
            if record.ends and not record.receives and (start := histories.find_record(context, history, record.ends)):
                context.rows(RECORDS).put(msgspec.structs.replace(start, answer=msgspec.UNSET))
            return append(context, history, record)

        return appended

    replace(histories, "append", make)


@bug
def stream_without_fencing() -> None:
    """A replaced delivery can append to the stream of a running job."""
    replace(stream_handlers, "find_leased", _with_any_token)


@bug
def store_a_piece_twice() -> None:
    """A piece that is sent again, such as with a batch and with a record, is stored again."""

    def make(write: Callable[..., Stream]) -> Callable[..., Stream]:
        def written(context: Context, task: Message, first: int, *more: Any) -> Stream:
            if (stream := context.rows(STREAMS).get(task.family_id)) is not None:
                generation, count = stream.writer
                context.rows(STREAMS).put(msgspec.structs.replace(stream, writer=(generation, min(count, first - 1))))
            return write(context, task, first, *more)

        return written

    replace(task_streams, "write", make)


@bug
def lose_a_wake() -> None:
    """Every second log entry wakes no long polls."""
    replace(WatchRegistry, "_on_applied", sometimes(2, lambda registry, index, applied: None))


@bug
def miss_an_event() -> None:
    """Watchers occasionally skip an event."""
    replace(Filter, "matches", lambda matches: sometimes(100, matches)(lambda events, event: False))


@bug
def mix_up_watched_results() -> None:
    """A task in a watch response has the result of the task before it."""

    def make(read: Callable[..., watch.EventPage]) -> Callable[..., watch.EventPage]:
        def mixed(*given: Any, **options: Any) -> watch.EventPage:
            page = read(*given, **options)
            for place, (earlier, later) in enumerate(itertools.pairwise(list(page.events)), 1):
                if earlier.task is not msgspec.UNSET and later.task is not msgspec.UNSET:
                    task = msgspec.structs.replace(later.task, outcome=earlier.task.outcome)
                    page.events[place] = msgspec.structs.replace(later, task=task)
            return page

        return mixed

    replace(watch, "_read", make)


@bug
def forget_rejections() -> None:
    """A delayed copy of a rejected request is applied."""
    replace(late_copies, "fence_off", lambda old: lambda *given: None)


def main(arguments: Sequence[str]) -> int:
    name, *rest = arguments
    BUGS[name]()
    sys.argv = ["runstate", *rest]
    return cli.main()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

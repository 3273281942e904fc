"""What the documentation promises to move with a space, read from the records without any code of the exporter.

The result has no IDs, so it is equal for the old and the new space.
"""

from collections import defaultdict

from msgspec import UNSET, Raw, json, to_builtins
from msgspec.structs import astuple, replace

from runstate_api.cli.export.line_fields import space_records
from runstate_statemachine.core import settings_history
from runstate_statemachine.core.declarations import QUERIES
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.groups import members
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.once.state import ONCE, OWNED, cleared, effective_record, has_expired
from runstate_statemachine.primitives.pools.state import POOLS
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations.requirements import requirements_view
from runstate_statemachine.primitives.queues.records import UNSETTLED, effective_status, message_id_of, ready_order
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.quotas.state import QUOTAS
from runstate_statemachine.primitives.tasks import retries
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.timers.handlers import timer_view
from runstate_statemachine.primitives.work_limits.state import LIMITS
from runstate_statemachine.runs.state import ACTIVE, RUNS, effective, is_hidden
from runstate_statemachine.tenancy.spaces import SPACES

REPLACEABLE = ("CANCELLED", "EXPIRED")  # a retry takes the key of a task in these states
RETRY_MARGIN_MS = 61_000  # a failure whose deadline is nearer than a minute cannot be retried after the import


class Promised:
    """The contents of one space."""

    def __init__(self, machine, space):
        self.view = view = machine.view(space, b"")
        self.runs = {}  # ID of an active run -> its position among its siblings, after those of its ancestors
        children = defaultdict(int)
        for run in self.records(RUNS):
            if effective(view, run) == ACTIVE:
                children[run.parent_id] += 1
                self.runs[run.id] = (*self.runs.get(run.parent_id, ()), children[run.parent_id])
        self.gates = {group.scope_id: group for group in self.records(groups.GROUPS) if self.can_rejoin(group)}

    def records(self, table):
        return sorted((one for one in self.view.rows(table).all() if one.space == self.view.space), key=table.key)

    def in_active_runs(self, table):
        return [(self.runs[one.scope_id], one) for one in self.records(table) if one.scope_id in self.runs]

    def contents(self):
        view, space = self.view, self.view.rows(SPACES)[self.view.space]
        return {
            "space": (space.name, space.settings),
            "quotas": {one.name: one.rate for one in self.records(QUOTAS) if one.key is UNSET},
            "pools": {one.name: one.units for one in self.records(POOLS) if one.key is UNSET},
            "budgets": {
                one.name: (one.currency, one.scale, one.terms, budgets.spent(view, one))
                for one in self.records(budgets.BUDGETS)
            },
            "queues": {one.name: self.queue(one) for one in self.records(QUEUES)},
            "runs": {
                self.runs[one.id]: (
                    one.name,
                    one.named,
                    one.deadline_ms,
                    one.child_limit,
                    one.key,
                    one.tags,
                    one.shares_cap,
                    one.batch,
                )
                for one in self.records(RUNS)
                if one.id in self.runs
            },
            "work limits": {(run, one.name): one.max_outstanding for run, one in self.in_active_runs(LIMITS)},
            "once": dict(self.once_keys()),
            "timers": list(self.timers()),
            "schedules": dict(self.schedules()),
            "groups": dict(self.groups()),
            "finished": dict(self.finished()),
            "dead letters": [self.work(one) for one in self.messages("DEAD")],
            "retryable": dict(self.retryable()),
            "pending": sorted((self.work(one) for one in self.messages(*UNSETTLED)), key=repr),
        }

    def queue(self, queue):
        settings = queue.settings.backlog_limit, queue.max_attempts, queue.retry_delay_seconds, queue.keeps_dead_letters
        return queue.mode, queue.paused, *settings, self.requirements(queue.needs)

    def requirements(self, needs):
        if needs is None:
            return None
        return [sorted(map(repr, kind)) for kind in astuple(requirements_view(self.view, needs))]

    def earlier_settings(self):
        """Return the values that differ from the current ones, except requirements, whose resources may be gone."""
        found = set()
        for family in ("allowances", "permits", "budgets", "mailboxes"):
            query = QUERIES[f"{family}.list"]
            for row in to_builtins(query.handle(self.view, query.request()))[family]:
                current = row | {"softLimitMinor": row.get("softLimitMinor") or "0"}
                for change in settings_history.changes(self.view, row["id"]):
                    if "requirements" not in change and not change.items() <= current.items():
                        found.add((family, row["name"], repr(change)))
        return found

    def once_keys(self):
        for run, stored in self.in_active_runs(ONCE):
            once = effective_record(self.view, stored)
            once = cleared(once) if has_expired(self.view, once) else once
            outcome = {"DONE": once.result, "FAILED": once.last_error}.get(once.state)
            if outcome is not None or once.fingerprint:
                owner = once.owner_key, once.owner_id
                yield (run, once.key), (once.state.replace("HELD", "OPEN"), outcome, once.fingerprint, owner)

    def timers(self):
        found = [(run, timer) for run, timer in self.in_active_runs(timers.TIMERS) if timer.task is UNSET]
        holders = {(run, timer.name): timer for run, timer in found}  # the newest timer with a name holds it
        for run, timer in found:
            shown = timer_view(self.view, timer)
            if shown.state in ("ARMED", "FIRED"):
                yield run, timer.name, timer.recurrence, shown.cron or shown.fire_at, timer.temporary
            elif timer.name and holders[run, timer.name] is timer:
                yield run, timer.name, timer.recurrence, shown.state.replace("EXPIRED", "ACKED"), timer.temporary

    def schedules(self):
        for run, timer in self.in_active_runs(timers.TIMERS):
            if timer.task is not UNSET and timer.state == "ARMED":
                task = json.decode(timer.task.template, type=dict[str, Raw])
                needs = json.decode(task.pop("requirements", b"{}"))
                for kind, table in (("pools", POOLS), ("quotas", QUOTAS), ("budgets", budgets.BUDGETS)):
                    names = {one.name for one in self.records(table)}
                    task[kind] = [one for one in needs.get(kind, ()) if one["name"] in names]
                yield (run, timer.task.new_task.task_key), (timer.name, timer.recurrence, timer.task.ttl_ms, task)

    def schedule_times(self):
        """Return the next time and the previous task of each schedule that does not wait for the leader."""
        return {
            (run, timer.task.new_task.task_key, timer.fire_at_ms, timer.paused, timer.task.last_key)
            for run, timer in self.in_active_runs(timers.TIMERS)
            if timer.task is not UNSET and timer.state == "ARMED" and timer.after_ms is None
        }

    # ------------------------------------------------------------------ named groups

    def members(self, group):
        """Return the group's own tasks that still exist, and whether those are all of its members."""
        found = list(self.view.rows(members.MEMBERS).ordered(members.IN_GROUP, group.id))
        tasks = [self.view.rows(MESSAGES).get(message_id_of(one.task_id)) for one in found]
        own = [task for task in tasks if task and task.scope_id == group.scope_id]
        return own, len(own) == len(found)

    def can_rejoin(self, group):
        if group.parent_id not in self.runs or self.view.rows(RUNS)[group.parent_id].belongs_to_group:
            return False
        owner = groups.Owner(group.owner_key, group.owner_id) if group.private else None
        named = group.name and groups.find_by_name(self.view, group.parent_id, group.name, owner) == group
        return named and (group.scope_id in self.runs or self.members(group)[1])

    def latest(self, task):
        while task.retried_as is not UNSET and task.retried_as in self.view.rows(MESSAGES):
            task = self.view.rows(MESSAGES)[task.retried_as]
        return task

    def groups(self):
        """Yield what a caller that rejoins each group finds."""
        for group in self.gates.values():
            (tasks, complete), status, outcomes = self.members(group), groups.effective_status(self.view, group), {}
            for task in tasks:
                latest = self.latest(task)
                state = self.state(latest)
                if state in UNSETTLED:
                    state = "WAITING" if latest.scope_id in self.runs else "CANCELLED"
                outcomes[task.key] = state, latest.outcome or b"null", latest.resent
            order = [
                task.key for task in sorted(tasks, key=lambda one: one.ended_at_ms or 0) if task.state == "SUCCEEDED"
            ]
            terms = group.condition, group.threshold, group.expected, group.fingerprint
            state = status.state if complete else "OPEN"
            yield (
                (self.runs[group.parent_id], group.name, group.owner_key, group.owner_id),
                (terms, state, status.outcome, outcomes, order),
            )

    # ------------------------------------------------------------------ tasks and messages

    def state(self, message):
        state = effective_status(self.view, message).state
        return "CANCELLED" if message.unneeded and state in UNSETTLED else state

    def messages(self, *states):
        """Return the current generations, except resent ones, which only their groups lead to."""
        current = (one for _, one in self.in_active_runs(MESSAGES) if one.retried_as is UNSET and not one.resent)
        return [one for one in current if self.state(one) in states]

    def identity(self, message, run_id=None):
        key = "" if message.key.startswith("import:") else message.key
        queue = self.view.rows(QUEUES)[message.mailbox_id].name
        return self.runs[run_id or message.scope_id], queue, message.task, key

    def work(self, message, run_id=None):
        """Return what a worker needs to do a task or message."""
        run = self.view.rows(RUNS)[run_id or message.scope_id]
        limit = self.view.rows(LIMITS).get(retries.work_limit_in(self.view, message, run))
        needs = self.requirements(retries.requirements_of(self.view, message))
        deadline_ms = message.deadline_ms if message.state in UNSETTLED or self.has_time(message) else None
        error = message.error if message.state == "DEAD" else None
        details = message.payload, message.priority, deadline_ms, needs, limit and limit.name, error, message.use_run
        owns_group = message.task and any(group.owner_id == message.task_id for group in self.gates.values())
        owns_once = message.task and self.view.rows(ONCE).count(OWNED, (message.space, message.task_id, message.key))
        may_send_again = message.task and message.state != "SUCCEEDED" and not message.history_id
        has_sent = may_send_again and any(one.parent_id == message.id for one in space_records(self.view, MESSAGES))
        retry = (
            message.origin_id or (message.task_id if owns_group or owns_once or has_sent else None),
            message.retried_at_ms is UNSET,
        )
        trace = message.traceparent, message.tracestate
        return self.identity(message, run_id), *details, message.partition, message.per_partition, retry, trace

    def has_time(self, message):
        return message.deadline_ms is None or message.deadline_ms > self.view.wall_now_ms + RETRY_MARGIN_MS

    def has_expired(self, message):
        ended_at_ms = message.ended_at_ms or self.view.wall_now_ms
        ended = effective_status(self.view, message).state not in UNSETTLED
        return ended and message.ttl_ms is not UNSET and ended_at_ms + message.ttl_ms <= self.view.wall_now_ms

    def finished(self):
        """Yield the keys that a second submission finds, with their outcomes."""
        replaced = {identity for identity, _ in self.failures()}
        for one in self.messages("SUCCEEDED", "CANCELLED", "EXPIRED", "COMPLETED", "DISCARDED", "DEAD"):
            if (identity := self.identity(one))[-1] and identity not in replaced and not self.has_expired(one):
                yield identity, (self.state(one), one.outcome or b"null")
        yield from ((identity, ("FAILED", None)) for identity in replaced)

    def failures(self):
        """Yield each failed task under its key. One of a finished group counts if a retry would run it again."""
        states = {
            self.identity(one): self.state(one)
            for _, one in self.in_active_runs(MESSAGES)
            if one.retried_as is UNSET and not one.resent and not self.has_expired(one)
        }
        taken = {(run, key) for (run, _, task, key), state in states.items() if task and state not in REPLACEABLE}
        for task in self.records(MESSAGES):
            if task.state != "FAILED" or task.retried_as is not UNSET or task.resent:
                continue
            if task.scope_id in self.runs:
                yield self.identity(task), (task, task.scope_id)
            elif task.scope_id in self.gates:
                continue
            elif retries.obstacle(self.view, task) is None and not is_hidden(self.view, task.scope_id):
                run_id = retries.destination(self.view, task.scope_id).id
                if (self.runs[run_id], task.key) not in taken:
                    taken.add((self.runs[run_id], task.key))
                    yield self.identity(task, run_id), (task, run_id)

    def retryable(self):
        for identity, (task, run_id) in self.failures():
            if task.payload and self.has_time(task):
                yield identity, (self.work(task, run_id), task.traceback if task.returned else UNSET, task.cause)
        failed = dict(self.failures())
        for task in self.messages("CANCELLED"):
            kept = task.state == "CANCELLED" and task.payload and self.has_time(task) and not self.has_expired(task)
            if kept and self.identity(task) not in failed:
                yield self.identity(task), self.work(task)

    def queue_order(self):
        """Return the messages and tasks of each queue or partition that have taken their positions, in order."""
        order = defaultdict(list)
        returning = [one for one in self.messages("DELAYED") if one.partition and one.due_ms > one.ready_ms]
        placed = [replace(one, turn=UNSET) for one in self.messages("READY", "LEASED") + returning]
        for one in sorted(placed, key=ready_order):
            order[self.identity(one)[1], one.partition].append(self.work(one))
        return order

    def delays_ms(self):
        return sorted(one.due_ms - self.view.lease_now_ms for one in self.messages("DELAYED"))

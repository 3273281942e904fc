"""The wait-for graph: what each lease, wait and target needs before it can proceed.

The edges from a lease to its waits come from reports. All others come from the current records, so a target that has
ended or changed hands no longer leads to its old holder. Whatever is unknown, or too large to read, can proceed.

    lease -> all of its waits -> target
    claim, `once` key, running task -> its lease
    pool -> enough of its grants -> their leases
    pending task -> all of the pools that it requires, its partition, and the targets for which it has paused
    partition -> enough of its running tasks -> their leases
    group -> enough of its unfinished tasks
"""

from collections import deque
from collections.abc import Iterable
from itertools import chain, islice
from typing import TypeAlias

from runstate_statemachine.core.context import View
from runstate_statemachine.leasing import keyed, leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.deadlocks import state as reports
from runstate_statemachine.primitives.deadlocks.state import CLAIM, GROUP, ONCE, POOL, TASK, Target
from runstate_statemachine.primitives.groups import members
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.job_waits.state import CERTAIN, ENDED, JOB_WAITS, OF_PAUSE, JobWait
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import partitions, records
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.primitives.queues.state import QUEUES

LEASE, WAIT = "lease", "wait"  # further kinds of nodes: `id` is the token, and `count` the wait's index in the report
PARTITION = "partition"  # `id` is a pending task that has a limit per partition
FREE = Target("free", "")  # a lease that is not blocked
SAMPLE_SIZE = 32  # of a group's running members, its pending members and its oldest members
HOLDERS_MAX = 256  # of a pool. Each one searches all others, so the total cost is quadratic.
FAN_OUT_MAX = 32  # successors per node in the search for pending tasks
NODES_MAX = 256  # in that search

Node: TypeAlias = Target
Needs: TypeAlias = tuple[int, Iterable[tuple[Node, int]]]
_NOTHING: Needs = (0, ())


def expand(view: View, node: Node, *, suspected: bool) -> Needs:
    """Return the weight that a node needs, and its weighted successors. `suspected` includes the suspected waits."""
    view.search()
    if node.kind == LEASE:
        report = view.rows(reports.REPORTS)[node.id]
        if report.delivery:
            return _all_of([_lease_node(view, report.delivery)])
        counted = [index for index, wait in enumerate(report.waits) if suspected or not wait.suspected]
        return _all_of([Target(WAIT, node.id, count=index) for index in counted])
    if node.kind == WAIT:
        return _all_of([view.rows(reports.REPORTS)[node.id].waits[node.count].target])
    if node.kind == CLAIM:
        claim = view.rows(claims.CLAIMS).get((node.id, node.key))
        return _all_of([_holder(view, claim.lease)]) if claim and claim.state == claims.HELD else _NOTHING
    if node.kind == ONCE:
        key = view.rows(once.ONCE).get((node.id, node.key))
        return _all_of([_holder(view, key.lease)]) if key and key.state == once.HELD else _NOTHING
    if node.kind == TASK:
        return _expand_task(view, node, suspected=suspected)
    expanders = {POOL: _expand_pool, GROUP: _expand_group, PARTITION: _expand_partition}
    return expanders[node.kind](view, node) if node.kind in expanders else _NOTHING


def _all_of(nodes: list[Node]) -> Needs:
    return len(nodes), [(node, 1) for node in nodes]


def _holder(view: View, lease: Lease | None) -> Node:
    return _lease_node(view, lease.token) if lease is not None and leases.live(view, lease) else FREE


def _lease_node(view: View, token: str) -> Node:
    return FREE if reports.find(view, token) is None else Target(LEASE, token)


def _expand_pool(view: View, node: Node) -> Needs:
    """Other waiters are left out. Even one that is ahead in the wait queue eventually leaves it."""
    pool = keyed.find(view, pools.POOLS, node.id, node.key) if node.key else view.rows(pools.POOLS).get(node.id)
    grants = view.rows(pools.GRANTS)
    if pool is None or pool.space != view.space or node.count > pool.units:
        return _NOTHING
    needed = grants.total(pools.IN_USE, pool.id) + node.count - pool.units
    if grants.count(pools.BY_DEADLINE, pool.id) > HOLDERS_MAX:
        return _NOTHING
    return needed, ((_holder(view, grant.lease), grant.units) for grant in grants.ordered(pools.BY_DEADLINE, pool.id))


def _expand_task(view: View, node: Node, *, suspected: bool) -> Needs:
    task = _unfinished_task(view, node)
    if task is None or task.deadline_ms is not None:  # the deadline ends the wait, and a program may rely on that
        return _NOTHING
    if task.state == records.LEASED:
        return _all_of([_holder(view, task.lease)])
    requirements = view.rows(QUEUES)[task.mailbox_id].needs if task.needs is None else task.needs
    needed = [Target(POOL, pool_id, count=units) for pool_id, units in requirements.pools]
    count, edges = _all_of([*needed, Target(PARTITION, task.id)] if task.per_partition else needed)
    if task.state != records.DELAYED:
        return count, edges
    waits = view.rows(JOB_WAITS)
    index = OF_PAUSE if suspected else CERTAIN
    pause = (task.id, task.last_lease_generation)
    awaited = ((_target_of(wait), 1) for wait in waits.ordered(index, pause))
    return count + waits.count(index, pause), chain(edges, awaited)


def _target_of(wait: JobWait) -> Node:
    min_ended = 0 if wait.wakes_at is None or wait.wakes_at >= ENDED else wait.wakes_at
    return Target(GROUP if wait.is_group else TASK, wait.target_id, count=min_ended)


def _expand_partition(view: View, node: Node) -> Needs:
    tasks = view.rows(MESSAGES)
    key, limit = records.partition_key(tasks[node.id]), tasks[node.id].per_partition or 0
    running = partitions.running_count(tasks, key)
    if running > HOLDERS_MAX:
        return _NOTHING
    return running + 1 - limit, ((Target(TASK, task.id), 1) for task in partitions.running(tasks, key))


def _unfinished_task(view: View, node: Node) -> Message | None:
    rows = view.rows(MESSAGES)
    task = rows.get(node.id) if node.kind == TASK and not rows.is_settled(node.id) else None
    if task is None or task.space != view.space or not task.task:
        return None
    return task if records.effective_status(view, task).state in records.UNSETTLED else None


def _expand_group(view: View, node: Node) -> Needs:
    group = view.rows(groups.GROUPS).get(node.id)
    if group is None or group.space != view.space or group.deadline_ms is not None:
        return _NOTHING
    state, counts = groups.effective_status(view, group).state, members.counts(view, group.id)
    if state == groups.FINALIZED or (state == groups.OPEN and group.condition != groups.ALL_TERMINAL):
        return _NOTHING  # new members could decide an open group
    by_verdicts = (group.threshold or 1) + counts.rejected
    must_end = node.count or (counts.members if group.condition == groups.ALL_TERMINAL else by_verdicts)
    in_order = view.rows(members.MEMBERS).ordered(members.IN_GROUP, group.id)
    task_ids = (records.message_id_of(member.task_id) for member in in_order)
    if must_end < counts.members:  # a few members suffice, so the search usually stops early
        return must_end, ((Target(TASK, id_), 1) for id_ in task_ids)
    # One stuck member suffices. If a sample has none, the group makes progress and a later sample differs.
    running = (task.id for task in view.rows(MESSAGES).ordered(records.HELD_IN_RUN, group.scope_id))
    pending = (task.id for task in view.rows(MESSAGES).ordered(records.PENDING_IN_RUN, group.scope_id))
    sample = dict.fromkeys(id_ for source in (running, pending, task_ids) for id_ in islice(source, SAMPLE_SIZE))
    return _all_of([Target(TASK, id_) for id_ in sample if members.find(view, group.id, records.task_id_of(id_))])


def pending_queues(view: View, start: Node) -> list[str]:
    """Return the IDs of the queues that have a pending task on which a node depends.

    A pending task also depends on its queue's running tasks, because they may use all of the workers' concurrency.
    """
    found: dict[str, None] = {}
    seen, pending = {start}, deque([start])
    while pending and len(seen) < NODES_MAX:
        node = pending.popleft()
        needed, edges = expand(view, node, suspected=True)
        successors = [each for each, _ in islice(edges, FAN_OUT_MAX)] if needed > 0 else []
        task = _unfinished_task(view, node)
        if task is not None and task.state != records.LEASED and task.mailbox_id not in found:
            found[task.mailbox_id] = None
            running = view.rows(MESSAGES).ordered(records.LEASED_IN_QUEUE, task.mailbox_id)
            successors += [_holder(view, each.lease) for each in islice(running, FAN_OUT_MAX)]
        pending.extend(each for each in successors if each not in seen)
        seen.update(successors)
    return sorted(found)


def label(view: View, node: Node) -> str | None:
    """Return the name of a stuck node for a message, or None if its neighbour in a cycle says the same."""
    if node.kind == LEASE:
        return view.rows(reports.REPORTS)[node.id].label
    if node.kind == PARTITION:
        return f"the limit of partition {quote(view.rows(MESSAGES)[node.id].partition or '')}"
    if node.kind == GROUP:
        queue = view.rows(QUEUES)[view.rows(groups.GROUPS)[node.id].mailbox_id]
        return f"a group of jobs of queue {quote(queue.name)}"
    task = _unfinished_task(view, node)
    return None if task is None or task.state == records.LEASED else f"{job_label(view, task)} (pending)"


def job_label(view: View, message: Message) -> str:
    """Return the name of a task or message, with its queue."""
    queue = view.rows(QUEUES)[message.mailbox_id]
    return f"{'job' if message.task else 'message'} {quote(message.display_name)} of queue {quote(queue.name)}"


def quote(name: str) -> str:
    """Shorten and quote a name. Labels are stored, and `repr` would depend on the Unicode tables."""
    return f"'{name}'" if len(name) <= 80 else f"'{name[:77]}...'"

"""Requests to a `Service` for every declared operation and query.

A required field gets its value by name, so a new operation is usually covered without a change here.
"""

import msgspec

from runstate_statemachine.core.declarations import OPERATIONS, QUERIES
from tests.statemachine.bounds.service import CENT, MONEY, WORKER
from tests.statemachine.support.driver import _encode_arguments
from tests.statemachine.support.requests import fields_of

# These change the membership. Those that read the records of spaces, restore and recover, run while no node serves.
NAMES = [name for name in sorted({*OPERATIONS, *QUERIES}) if not name.startswith("cluster.")]


def calls(service, n=0, limit=None):
    """Return {label: (name, fields)}. `n` selects the records that they concern, and `limit` sets the size of pages."""
    made = {kind: found[-1 - n % len(found)] for kind, found in service.made.items()}
    key, found = str(len(service.made["claim"]) - 1 - n), {}
    common, by_family, variants = _values(service, made, key), _family_values(made), _variants(service, made, key)
    for name in NAMES:
        values = common | by_family.get(name.partition(".")[0], {})
        fields = fields_of((OPERATIONS.get(name) or QUERIES[name]).request)
        base = {field.name: values.get(field.name) for field in fields if field.required}
        base |= {"limit": limit} if limit and any(field.name == "limit" for field in fields) else {}
        for number, variant in enumerate(variants.get(name, [{}]), start=1):
            found[f"{name} #{number}"] = name, base | variant
    return found


def read(service, name, fields):
    """Return a function that does what a node reads for a call: the query, or the offer of a long poll, or None."""
    declared = OPERATIONS.get(name) or QUERIES[name]
    if name in OPERATIONS and declared.park is None:
        return None
    request = msgspec.json.decode(_encode_arguments(fields), type=declared.request)
    ask = service.first.query if name in QUERIES else service.first.offer
    return lambda: ask(name, request, service.space, service._actor_of(declared))


def _values(service, made, key):
    new = f"new-{key}"
    return {
        **dict.fromkeys(("name", "task_key", "work_key", "arrival_key", "subscriber_id", "error", "type"), new),
        **dict.fromkeys(("units", "units_limit", "window_seconds", "seconds", "target", "max_attempts"), 1),
        **dict.fromkeys(("payload", "input", "delay_ms", "after_ms", "max_outstanding", "older_than_seconds"), 1),
        **WORKER,
        **MONEY,
        "scope_id": service.root,
        "space_id": service.space,
        "organization_id": service.organization,
        "mailbox_id": service.queues["jobs"],
        "allowance_id": service.quota,
        "permit_id": service.pool,
        "budget_id": service.budget,
        "barrier_id": service.barrier,
        "group_id": service.group,
        "work_limit_id": service.work_limit,
        "task_id": made["approvals"]["taskId"],
        "message_id": made["delivery"]["messageId"],
        "scope_ids": [made["request"]["id"]],
        "message_ids": [made["delivery"]["messageId"]],
        "token": made["delivery"]["token"],
        "waiter_id": made["pool waiter"]["waiterId"],
        "timer_id": made["timer"]["id"],
        "key_id": made["api key"]["id"],
        "purge_id": made["purge"]["id"],
        "key": key,
        "idempotency_key": f"session:{key}",
        "keys": [f"session:{key}"],
        "tasks": [{"taskKey": f"{new}-{number}", "input": 1} for number in range(16)],
        "condition": "ALL_TERMINAL",
        "ttl_seconds": 60,
        "max_tasks": 16,
        "spent": "1",
        "leave": True,
        "retry": True,
    }


def _family_values(made):
    return {
        "allowances": {"waiter_id": made["quota waiter"]["waiterId"]},
        "claims": {"token": made["claim"]["token"]},
        "once": {"token": made["once"]["token"]},
        "grants": {"grant_id": made["grant"]["grantId"], "token": made["grant"]["token"]},
        "holds": {"hold_id": made["hold"]["holdId"], "token": made["hold"]["token"]},
        "groups": {"task_id": made["member"]["taskId"]},
    }


def _variants(service, made, key):
    queue = {name: {"mailbox_id": id_} for name, id_ in service.queues.items()}
    root, run = {"scope_id": service.root}, {"scope_id": made["request"]["id"]}
    polls = [service.poll(name) for name in ("jobs", "blocked", "steps", "approvals")]
    polls_of_builds = [service.poll("declined") | {"history_format": 1, "build": name} for name in ("new", "old")]
    reservation = {"budget_id": service.total, "reservation_id": made["reservation"]["reservationId"]}
    delivery = {"messageId": made["delivery"]["messageId"], "token": made["delivery"]["token"]}
    hold = {"holdId": made["hold"]["holdId"], "token": made["hold"]["token"]}
    durable = made["durable"]
    leased = {"message_id": durable["messageId"], "token": durable["token"]}
    question_id = read(service, "tasks.steps", {"task_id": made["approvals"]["taskId"]})().records[0].name
    fired = {"timer_id": made["fired"]["id"]}
    waiting = [made[kind]["taskId"] for kind in ("jobs", "blocked", "full", "member")]
    waiting += [made[kind]["waiterId"] for kind in ("quota waiter", "pool waiter", "claim waiter")]
    grouped = {
        "tasks.admit tasks.admit-many": polls + polls_of_builds,
        "messages.receive": polls,
        "messages.failure": [{"message_id": made["hook"]["messageId"], "token": made["hook"]["token"]}],
        "messages.hold-hook": [{"hold_ms": 1}],
        "tasks.wake-declined": [queue["declined"]],
        "tasks.submit tasks.submit-many messages.send": [{}, queue["full"]],
        "mailboxes.get ops.queue": list(queue.values()),
        "mailboxes.change": [{"requirements": {}}],
        "messages.complete-many": [{"messages": [delivery]}],
        "messages.discard messages.requeue": [{"message_id": made["dead"]["messageId"]}],
        "messages.dead-causes": [queue["dead"]],
        "messages.discard-many messages.requeue-many messages.list-dead": [
            queue["dead"],
            queue["dead"] | {"reason": "none"},
        ],
        "tasks.retry": [
            {"task_id": made["failed"]["taskId"]},
            {"task_id": made["failed durable"]["taskId"], "from_step": 2},
        ],
        "tasks.fork": [{"task_id": made["kept"]["taskId"], "from_step": 2}],
        "tasks.export": [{"task_id": made["kept"]["taskId"]}],
        "tasks.send": [
            {"topic": "chat", "data": 1},
            {"task_id": durable["taskId"], "topic": "chat", "data": 1},
            {"topic": question_id, "step": 1, "data": True},
        ],
        "questions.get": [{"question_id": question_id}],
        "questions.list": [
            {},
            root,
            run,
            root | queue["approvals"],
            root | queue["durable"],
            {"task_id": service.shared_task},
            {"task_id": made["approvals"]["taskId"]},
        ],
        "tasks.steps": [
            {},
            {"task_id": durable["taskId"], "bodies": True},
            {"task_id": durable["taskId"], "number": 1},
        ],
        "tasks.restore-cost": [{"cost": "0.0004"}],
        "tasks.restore-steps": [{"history_id": "tsk_imported", "last_record": 1}],
        "messages.append-steps": [leased | {"format": 1, "discard": [1]}],
        "streams.append": [{"writes": [delivery | {"stream": {"first": 1, "pieces": [{"key": "a", "text": "Hi"}]}}]}],
        "streams.read": [{"streams": [{"taskId": durable["taskId"], "own": own}]} for own in (False, True)],
        "messages.complete": [{}, leased],
        "tasks.reopen": [{"task_id": made["failed"]["taskId"], "retried_at": "2999-01-01T00:00:00Z"}],
        "tasks.receive-failure": [{"task_id": made["failed"]["taskId"]}],
        "mailboxes.set-job-options": [{"keyed_by": "SEND"}],
        "tasks.retry-many tasks.list-failed": [{}, run],
        "tasks.cancel tasks.get tasks.family tasks.cost tasks.join tasks.detach": [
            {},
            {"task_id": service.shared_task},
        ],
        "tasks.list": [
            {},
            {"state": "EXPIRED"},
            root | {"include_descendants": True, "state": "EXPIRED"},
            {"parent_id": service.shared_task},
            {"parent_id": service.shared_task, "state": "EXPIRED"},
            {"waits_for": "message"},
            run | {"waits_for": "message"},
            {"search": "no such label"},
            {"search": "no such label", "include_ended": True},
        ],
        "scopes.create": [{"parent_id": service.root, "key": f"new-{key}"}],
        "scopes.cancel scopes.complete scopes.activity": [root, run],
        "scopes.list": [{}, {"tag": "customer=none"}, {"parent_id": service.root, "effective": "EXPIRED"}],
        "purges.create": [{"older_than_seconds": 0}],
        "purges.restore-key": [root | {"key_digest": "4b" * 16, "state": "COMPLETED", "until": "2999-01-01T00:00:00Z"}],
        "budgets.change": [{"limit_minor": f"2000{key}"}],
        "budgets.charge budgets.reserve": [
            run | {"amount": "0.01", "budget_id": id_} for id_ in (service.budget, service.total)
        ],
        "budgets.settle": [reservation | {"amount": "0.01"}],
        "budgets.void": [reservation],
        "budgets.declare": [MONEY],
        "budgets.restore-spending": [{"budget_id": service.total, "current": {"spent": "1"}}],
        "budgets.set-key-limit": [{"limit_minor": "2000"}],
        "budgets.get": [{}, {"key": key}],
        "budgets.list-keys": [{}, {"order": "spent"}, {"at_cap": True}],
        "spending.list": [{}, root | {"by": "model"}, {"by": "tag", "tag": "customer"}],
        "allowances.change": [{"units_limit": 100_000 + int(key)}],
        "allowances.declare": [{"units_limit": 1, "window_seconds": 1}],
        "permits.declare permits.resize": [{"units": 100_000 + int(key)}],
        "permits.acquire permits.get": [{}, {"permit_id": service.wide_pool}],
        "permits.take": [run],
        "barriers.arrive": [{"barrier_id": service.open_barrier}],
        "groups.accept groups.reject": [{"task_id": made["result"]["taskId"]}],
        "timers.ack": [fired | {"token": read(service, "timers.get", fired)().token}],
        "budgets.restore-key allowances.consume": [{}, {"key": f"new-{key}"}],
        "barriers.declare": [{"target": 1}],
        "claims.acquire once.acquire": [{"key": f"new-{key}"}],
        "claims.take": [{"key": "hot", "waiter_id": made["claim waiter"]["waiterId"]}],
        "claims.revoke": [{"key": "hot"}],
        "once.forget": [{"key": f"{key}:done"}],
        "holds.acquire": [run | {"requirements": CENT}],
        "holds.label": [{"label": "resp_1"}],
        "holds.find": [{"label": "resp_1"}],
        "holds.take": [{"hold_id": made["hold waiter"]["holdId"]}],
        "calls.begin": [run | {"steps": [{"once": {"key": key}}, {"hold": {"requirements": CENT}}]}],
        "calls.end": [{"steps": [{"settleHold": hold}]}],
        "groups.join": [{"group_id": made["group"]["groupId"]}],
        "timers.create timers.declare schedules.declare": [{"every_seconds": 60}],
        "schedules.cancel": [run | queue["full"] | {"name": key}],
        "messages.postpone": [{}, {"waits": [{"groupId": service.group}]}],
        "waits.report": [
            {"waits": [{"id": "1", "groupId": service.group, "minEnded": len(service.made["member"]) - 1}]},
            {"waits": [{"id": "1", "groupId": made["group"]["groupId"]}, {"id": "2", "permitId": service.wide_pool}]},
        ],
        "keys.create keys.rotate spaces.create-key spaces.rotate-key": [
            {"hash": key.encode().ljust(32), "expires_at": "2026-01-02T00:00:00Z"}
        ],
        "keys.note-uses": [{"keys": [made["api key"]["id"]]}],
        "events.list": [{}, {"types": "none"}, {"types": "none", "order": "newest"}, run],
        "ops.history": [{}, run],
        "ops.uses": [{"ids": f"{service.quota},{service.pool},{service.budget}"}],
        "ops.explain": [{"id": id_} for id_ in waiting],
    }
    return {name: variants for names, variants in grouped.items() for name in names.split()}

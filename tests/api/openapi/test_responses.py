"""The document declares exactly the success statuses that endpoints return.

`Api` and the state machine's driver reject an undeclared status in every test. That settles each endpoint that declares
one status. The test here shows that the endpoints that declare several return them all.
"""

from collections import defaultdict

from tests.api.support.documented import RESPONSES
from tests.api.support.server import Api, served


@served
async def test_an_endpoint_with_several_success_statuses_returns_each_of_them(api: Api) -> None:
    seen = defaultdict(set)

    async def call(method, path, *body, **options):
        path = path if path.startswith("/console") else f"/v1/spaces/{api.space}{path}"
        reply = await api.request(method, path, *body, key=api.key, **options)
        assert reply.status < 400, reply.error
        seen[api.documented.name(method, path)].add(reply.status)
        return reply

    async def twice(method, path, body):
        await call(method, path, body)
        return await call(method, path, body)

    run = (await twice("PUT", "/runs/research", {}))["id"]
    in_run = {"scopeId": run}
    await twice("POST", "/scopes", {"parentId": run, "key": "request-1"})
    await twice("PUT", "/barriers/by-name/drafts", {**in_run, "target": 3})
    await twice("PUT", "/timers/by-name/digest", {**in_run, "afterSeconds": 3600})
    await twice("POST", "/work-limits", {**in_run, "name": "pages", "maxOutstanding": 10})
    ids = {}
    for kind, settings in {
        "allowances": {"unitsLimit": 1, "windowSeconds": 3600},
        "budgets": {"currency": "USD", "scale": 2, "limitMinor": "5000"},
        "mailboxes": {},
        "permits": {"units": 1},
    }.items():
        await twice("PUT", f"/{kind}/by-name/search", settings)
        ids[kind] = (await twice("POST", f"/{kind}", {"name": "browser", **settings}))["id"]

    quota = f"/allowances/{ids['allowances']}"
    taker = {**in_run, "units": 1, "holder": "worker-1"}
    await call("POST", f"{quota}/consume", {**taker, "dryRun": True})
    await call("POST", f"{quota}/consume", taker)
    for wait_ms in (0, 1):
        await call("POST", f"{quota}/wait", {**taker, "ttlSeconds": 60, "waitMs": wait_ms})

    holder = {**in_run, "holder": "worker-1", "holderSession": "session-1"}
    for path, body in (
        ("/claims", {"key": "acme"}),
        (f"/permits/{ids['permits']}/acquire", {"units": 1}),
        ("/holds", {"requirements": {"pools": [{"name": "search"}]}}),
    ):
        await call("POST", path, holder | body)
        waiter = {"holderSession": "session-2", "waitMs": 1, "ttlSeconds": 60}
        await call("POST", path, holder | body | waiter, idempotency_key=path)

    queue = {"mailboxId": ids["mailboxes"]}
    await twice("POST", f"/mailboxes/{ids['mailboxes']}/messages", {**in_run, "payload": 1, "workKey": "acme"})
    await twice("POST", f"/mailboxes/{ids['mailboxes']}/recv", holder)
    await twice("POST", "/tasks", {**in_run, **queue, "taskKey": "acme", "input": 1})
    task = await call("POST", "/tasks/admit", holder | queue)
    await call("POST", "/tasks/admit", holder | queue)
    await call("POST", f"/messages/{task['messageId']}/nack", {"token": task["token"], "retry": False})
    await twice("POST", f"/tasks/{task['taskId']}/retry", {})
    task = await call("POST", "/tasks/admit", holder | queue)
    await call("POST", f"/messages/{task['messageId']}/nack", {"token": task["token"], "retry": False})
    await twice("POST", f"/tasks/{task['taskId']}/reopen", {"retriedAt": "2999-01-01T00:00:00Z"})
    await twice("POST", "/schedules", {**in_run, **queue, "name": "nightly", "cron": "0 3 1 1 *"})
    group = await twice(
        "POST", "/task-groups", {"parentScopeId": run, **queue, "condition": "ALL_TERMINAL", "name": "notes"}
    )
    await twice("POST", f"/task-groups/{group['groupId']}/tasks", {"taskKey": "acme", "input": 1})
    await twice("POST", "/tasks/admit-many", holder | queue | {"maxTasks": 8})

    for path in ("/console", "/console/app.js", "/console/views/overview.js", "/console/components/jobs/history.js"):
        await call("GET", path, headers={"If-None-Match": (await call("GET", path)).headers["ETag"]})
    await call("GET", "/console/")

    declared = {
        name: {int(status) for status in RESPONSES[name] if int(status) < 400}
        for name in (endpoint.name for endpoint in api.server.endpoints)
    }
    several = {name: statuses for name, statuses in declared.items() if len(statuses) > 1}
    assert {name: seen[name] for name in several} == several

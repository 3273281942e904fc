"""Resume the jobs of an archive in another space, after an export and an import."""

import asyncio
import json
import re
from hashlib import sha256

import httpx2

from runstate_api.app import HttpServer
from runstate_api.auth.credentials import Credentials
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.export.exporter import export
from runstate_api.cli.export.importer import Importer
from tests.sdk.durable.released import archives

OPERATOR_KEY = "the key of the operator who imports"
# These scenarios are cancelled at once. Two wait for a deletion or a deadline, which an import starts again. One
# cancels its job itself, which must not have succeeded by then. One passes its job's ID to a step, and that changes.
CANCELLED = {"purged child", "expired result", "cancelled lead", "retried job"}
# These show what an import does not keep: the ID of a gather's failed item, the number of attempts, and streams.
CHANGED = {
    "children",
    "status 503",  # the effect of each attempt before the third
    "streamed replies",
    "unfinished streamed reply",
    "closed streamed reply",
    "streamed parts",
    "streaming sub-agent",
}


def resume(folder, worker, stored):
    """Like `archives.resume`. The report has the IDs from before the import."""
    file = folder / "export.jsonl"
    export(stored["space"]["RUNSTATE_SPACE_ID"], str(file), str(folder / f"{worker}.backup"), None)

    async def finish():
        server = archives.restore(folder, worker)
        server._http = HttpServer(server.replica, Credentials(frozenset([sha256(OPERATOR_KEY.encode()).digest()])))
        async with archives.serving(server):
            space, jobs, ids = await asyncio.to_thread(_import, server.url, file, stored)
            report = await archives.run(server, space, folder, worker, "resume", jobs)
        return _with_ids(report, {new: old for old, new in ids.items()})

    return asyncio.run(finish())


def check(stored, resumed):
    """Like `archives.check`. A scenario that an import changes must only repeat nothing."""
    assert sorted(set(resumed["effects"]) & set(stored["parked"]["effects"])) == [], "finished work ran again"
    archives.check({phase: _unchanged(stored[phase]) for phase in ("parked", "resumed")}, _unchanged(resumed))


def _unchanged(report):
    def is_kept(label):
        return re.split("[,:]", label)[0] not in CANCELLED | CHANGED

    kept = {"effects": list(filter(is_kept, report["effects"]))}
    for field in report.keys() & {"results", "saw", "keys"}:
        kept[field] = {label: value for label, value in report[field].items() if is_kept(label)}
    return kept


def _import(url, file, stored):
    """Return the new space's variables, the worker's input, and the new IDs of the jobs by their old ones."""
    importer = Importer(Connection((url,), OPERATOR_KEY), file, name="moved")
    space_id = importer.run()
    ids = {old.replace("msg_", "tsk_"): new for old, new in importer._ids.items()}
    with httpx2.Client(base_url=url, trust_env=False) as http:

        def call(key, method, path, body=None):
            headers = {"authorization": f"Bearer {key}"}
            return http.request(method, path, json=body, headers=headers).raise_for_status().json()

        fields = {"name": "tests", "permissions": ["work", "resource_config", "read", "admin"]}
        key = call(OPERATOR_KEY, "POST", f"/admin/v1/spaces/{space_id}/keys", fields)["key"]
        jobs = stored["parked"]["jobs"]
        if "retried job" in jobs:  # an export has only the last generation
            path = f"/v1/spaces/{stored['space']['RUNSTATE_SPACE_ID']}/tasks/{jobs['retried job']}"
            task = call(stored["space"]["RUNSTATE_API_KEY"], "GET", path)
            jobs = jobs | {"retried job": task.get("retriedAs", task["id"])}
        jobs = _with_ids(jobs, ids)
        for task_id in _with_ids(_waiting_analysts(file), ids):
            call(key, "POST", f"/v1/spaces/{space_id}/tasks/{task_id}/send", {"topic": "approval", "data": "approved"})
        for name in CANCELLED & jobs.keys():
            call(key, "POST", f"/v1/spaces/{space_id}/tasks/{jobs[name]}/cancel", {})
    return {"RUNSTATE_SPACE_ID": space_id, "RUNSTATE_API_KEY": key}, jobs, ids


def _waiting_analysts(file):
    """The programs find the sub-agents that they must approve by their parents, which an import does not keep."""
    lines = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    waiting = (line for line in lines if line.get("state") == "WAITING" and "hasHistory" in line)
    return [line["id"].replace("msg_", "tsk_") for line in waiting if line["taskKey"].startswith("analysts:")]


def _with_ids(data, ids):
    """Replace the strings in JSON data that are the ID of a job."""
    return json.loads(re.sub(r'(?<=")tsk_\w+(?=")', lambda found: ids.get(found[0], found[0]), json.dumps(data)))

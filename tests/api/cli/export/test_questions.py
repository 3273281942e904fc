"""Questions and answers survive an export and an import, with the same IDs."""

import asyncio
import json
import os
import subprocess
import sys

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from tests.api.cli.export.test_exporter import HOLDER
from tests.api.cli.export.test_jobs import HOUR_MS, admit, end, history, locate, post, tasks
from tests.api.cli.export.test_jobs import move as move
from tests.api.support.server import served

# A lead gathers two members that ask. One has its answer before the export, but has yet to receive it.
PROGRAM = """
import json, sys, threading, time
import runstate

member = runstate.queue("member", lambda name: runstate.ask(f"Pay {name}?", timeout="3d"), durable=True)

@runstate.queue("lead", durable=True, pause_after=0)
def lead(_):
    return [*member.gather(["acme", "globex"]), runstate.ask("Publish?")]

def wait_for_questions(count):
    while len(found := job.questions()) < count or any(one.job.status().state == "running" for one in found):
        time.sleep(0.02)
    return sorted(found, key=lambda question: question.data)

job, stop = lead.send("a"), threading.Event()
worker = threading.Thread(target=runstate.serve, kwargs={"signal": stop})
if sys.argv[-1] == "ask":
    worker.start()
    acme, globex = wait_for_questions(2)
    while job.status().state in ("waiting", "running"):
        time.sleep(0.02)
    stop.set()
    worker.join()
    acme.answer("yes")
    print(json.dumps([globex.id]))
else:
    (globex,) = job.questions()
    print(json.dumps([globex.id]))
    globex.answer("no")
    worker.start()
    wait_for_questions(1)[0].answer(True)
    print(json.dumps(job.result(int(sys.argv[-2]))))
    stop.set()
"""


async def start_wait(api, key, **fields):
    """Submit a job in a queue of its own, and record the start of a wait. Return the delivery."""
    where = await locate(api) | {"mailboxId": (await api.call("PUT", f"/mailboxes/by-name/{key}", {}))["id"]}
    await post(api, "/tasks", where, taskKey=key)
    taken = await admit(api, where)
    await end(api, taken, "steps", format=1, records=[{"number": 1, "kind": "wait", "body": "b"} | fields])
    return taken


async def answer(api, task_id, topic):
    return await api.call("POST", f"/tasks/{task_id}/send", {"topic": topic, "step": 1, "data": True, "by": "ada"})


async def question(api, id_):
    """Return a question without the IDs that an import changes."""
    found = (await api.call("GET", f"/questions/{id_}")).body
    return {name: value for name, value in found.items() if not name.endswith("Id")}


@served
async def test_questions_keep_their_ids_states_and_answers(api, move):
    for key in ("open", "failed", "pending", "succeeded", "rewound"):
        taken = await start_wait(api, key, name=f"qst_{key}", question=f"{key}?", until="2026-01-04T00:00:00Z")
        if key not in ("open", "failed"):
            await answer(api, taken["taskId"], f"qst_{key}")
        if key in ("succeeded", "rewound"):
            receipt = {"number": 2, "kind": "outcome", "body": "b", "ends": 1, "receives": 1}
            await end(api, taken, "steps", format=1, records=[receipt])
        if key == "succeeded":
            await end(api, taken)
        elif key in ("failed", "rewound"):
            await end(api, taken, "nack", retry=False)
        else:
            await end(api, taken, "postpone", delayMs=HOUR_MS)
    await post(api, f"/tasks/{taken['taskId']}/retry", fromStep=2)

    async def contents():
        found = {}
        for key, task in (await tasks(api)).items():
            head, rows = await history(api, task["id"])
            # Only a pending message needs its step, so an export omits that of the others.
            rows = [row if row.get("state") == "pending" else row | {"step": None} for row in rows]
            found[key] = await question(api, f"qst_{key}"), head, rows
        return found

    before = await contents()
    await move(api)
    assert await contents() == before
    listed = [one["id"] for one in (await api.call("GET", "/questions"))["questions"]]
    assert sorted(listed) == ["qst_failed", "qst_open", "qst_rewound"]
    accepted = [
        key for key, task in (await tasks(api)).items() if not (await answer(api, task["id"], f"qst_{key}")).code
    ]
    assert sorted(accepted) == ["failed", "open", "rewound"]


@served
async def test_an_imported_job_reports_that_its_stream_is_missing(api, move):
    async def read():
        task_id = (await tasks(api))["lead"]["id"]
        return (await api.call("POST", "/streams/read", {"streams": [{"taskId": task_id}]}))["pages"][0]

    await end(api, await start_wait(api, "lead", name="qst_1", question="Pay?"), "postpone", delayMs=0)
    await move(api)
    assert "call job.result()" in (await read())["error"]["message"]
    where = await locate(api) | {"mailboxId": (await api.call("PUT", "/mailboxes/by-name/lead", {}))["id"]}
    await end(api, await admit(api, where | {"historyFormat": 1}), "steps", format=1, stream={"first": 1})
    assert [piece["kind"] for piece in (await read())["pieces"]] == ["incomplete", "question"]


@served
async def test_a_question_keeps_its_exact_text_at_the_size_limit(api, move):
    text = b"[0.10000000000000000001,1e999" + b",1e5" * 8_184 + b"]"
    taken = await start_wait(api, "exact", name="approval")
    record = b'{"number":2,"kind":"wait","body":"b","name":"qst_1","question":%s}' % text
    body = b'{"token":"%s","format":1,"records":[%s]}' % (taken["token"].encode(), record)
    assert (await api.call("POST", f"/messages/{taken['messageId']}/steps", body))["lastRecord"] == 2
    await move(api)
    assert text in (await api.call("GET", "/questions/qst_1")).content


@served
async def test_an_answer_still_belongs_to_its_plain_wait(api, move):
    taken = await start_wait(api, "booking", name="approval")
    await end(api, taken, "steps", format=1, records=[{"number": 2, "kind": "wait", "body": "b", "name": "approval"}])
    await answer(api, taken["taskId"], "approval")
    await end(api, taken, "postpone", delayMs=HOUR_MS)
    await move(api)

    task = (await tasks(api))["booking"]
    assert [wait["step"] for wait in task["waitsFor"]["messages"]] == [2]
    taken = await post(api, "/tasks/admit", await locate(api) | HOLDER, mailboxId=task["mailboxId"], historyFormat=1)
    for outcome, code in (
        ({"ends": 1}, "CONFLICT"),
        ({"ends": 2, "receives": 1}, "CONFLICT"),
        ({"ends": 1, "receives": 1}, ""),
    ):
        body = {
            "token": taken["token"],
            "format": 1,
            "records": [{"number": 3, "kind": "outcome", "body": "b"} | outcome],
        }
        assert (await api.call("POST", f"/messages/{taken['messageId']}/steps", body)).code == code, outcome


@served
async def test_an_answer_in_the_payload_store_still_needs_a_worker_that_reads_it(api, move):
    taken = await start_wait(api, "booking", name="approval")
    reference = {"$runstate.message": {"sha256": "ab" * 32, "bytes": 100_000}}
    await post(api, f"/tasks/{taken['taskId']}/send", {"topic": "approval", "step": 1, "data": reference})
    await end(api, taken, "postpone", delayMs=HOUR_MS)
    await move(api)

    task = (await tasks(api))["booking"]
    taken = await post(api, "/tasks/admit", await locate(api) | HOLDER, mailboxId=task["mailboxId"], historyFormat=4)
    receipt = {"number": 2, "kind": "outcome", "body": "b", "ends": 1, "receives": 1}
    for format_, code in ((3, "CONFLICT"), (4, "")):
        body = {"token": taken["token"], "format": format_, "records": [receipt]}
        assert (await api.call("POST", f"/messages/{taken['messageId']}/steps", body)).code == code


@served
async def test_an_imported_lead_lists_the_question_of_its_member_and_finishes(api, move):
    async def run(action):
        settings = {"RUNSTATE_ENDPOINTS": api.url, "RUNSTATE_SPACE_ID": api.space, "RUNSTATE_API_KEY": api.key}
        options = {"env": os.environ | settings, "text": True, "timeout": HANG_SECONDS}
        line = [sys.executable, "-c", PROGRAM, str(BEFORE_EXPIRY_SECONDS), action]
        return list(map(json.loads, (await asyncio.to_thread(subprocess.check_output, line, **options)).splitlines()))

    (unanswered,) = await run("ask")
    await move(api)
    assert await run("answer") == [unanswered, ["yes", "no", True]]


@served
async def test_closed_topic_stays_closed(api, move):
    taken = await start_wait(api, "turn", name="more")
    closing = {"number": 2, "kind": "outcome", "body": "b", "ends": 1, "closes": "more"}
    await end(api, taken, "steps", format=1, records=[closing])
    await end(api, taken, "postpone", delayMs=HOUR_MS)
    await move(api)
    sent = await api.call("POST", f"/tasks/{(await tasks(api))['turn']['id']}/send", {"topic": "more", "data": 1})
    assert sent.body["error"]["details"]["reason"] == "closed"

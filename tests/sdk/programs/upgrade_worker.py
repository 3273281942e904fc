"""The worker of tests/sdk/durable/history/test_upgrade.py. Both releases run it. upgrade-worker.js is its twin.

It prints a JSON line for each start of a handler, each key that a step sees, and each effect or paid call.
"""

import json
import os
import uuid

import httpx2

import runstate

SDK = os.environ["SDK"]
TODAY = os.environ["TODAY"]


def report(kind, job, value):
    os.write(1, json.dumps({"kind": kind, "job": job, "value": value}).encode() + b"\n")


def effect(job, name):
    """Return a value that no repetition would return."""
    result = uuid.uuid4().hex
    report("effect", job, [name, result])
    return result


def provide(request):
    body = json.loads(request.content)
    job, topic = body["messages"][1]["content"].split()
    reply = {"id": effect(job, f"{topic} by {body['model']}")}
    return httpx2.Response(503 if body["model"] == "gpt-4o" else 200, json=reply, headers={"x-request-id": "req_1"})


http = runstate.llm.Meter("llm", rpm=100_000).client(transport=httpx2.MockTransport(provide))


def ask(job, topic, model="gpt-4o-mini"):
    messages = [{"role": "system", "content": f"Today is {TODAY}."}, {"role": "user", "content": f"{job} {topic}"}]
    return http.post("http://provider.test/v1/chat/completions", json={"model": model, "messages": messages})


def ask_with_fallback(job, topic):
    replies = [ask(job, topic, model) for model in ("gpt-4o", "gpt-4o-mini")]
    assert [reply.status_code for reply in replies] == [503, 200]
    return [reply.json()["id"] for reply in replies]


@runstate.queue("lookups", concurrency=4)
def look_up(job):
    return effect(job, "lookup")


@runstate.step
def act(job, name, inputs):
    return effect(job, name)


@runstate.step
def pay(job):
    report("key", job, runstate.context().key)
    seen = [ask(job, "quote").json()["id"]]
    runstate.receive("next")
    seen += ask_with_fallback(job, "review")
    runstate.receive("next")
    return [*seen, act(job, "pay", seen)]


@runstate.queue("orders", durable=True, attempts=1, concurrency=4)
def order(job):
    report("start", job, SDK)
    seen = [*ask_with_fallback(job, "triage"), ask(job, "plan").json()["id"]]
    runstate.receive("next")
    seen.append(look_up(job))
    return [*seen, act(job, "reserve", seen), *pay(job)]


@runstate.step
def email(job, job_id):
    report("email", job, job_id)


@runstate.queue("approvals", durable=True, attempts=1)
def approval(job):
    report("start", job, SDK)
    email(job, runstate.context().job_id)
    return [runstate.receive("approval"), runstate.receive("approval"), runstate.context().job_id]


runstate.serve()

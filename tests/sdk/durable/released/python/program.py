"""Durable jobs that one worker parks and another resumes: `program.py sync|async park|resume|replay`.

Later SDKs run a stored copy of this folder, so it uses only the public API. The program reads the IDs of the parked
jobs, or the names of the exported ones, from standard input, and prints `REPORT`.
"""

import json
import os
import sys
import threading

import agents
import branches
import builds
import child_runs
import children
import exports
import facts
import hooks
import identity
import large_values
import models
import questions
import races
import sends
import steps
import streams
import subagents
import values
import waits
from models import ask
from modes import step
from scenario import IMPATIENT, PATIENT, PHASE, REPORT, act, client, queue, storeless

import runstate

MODULES = (models, steps, waits, children, subagents, identity, agents, questions, streams, large_values)
MODULES += (races, branches, child_runs, hooks, builds, facts, values, sends)
SCENARIOS = {name: scenario for module in MODULES for name, scenario in module.SCENARIOS.items()}


@step()
async def in_progress(name):
    REPORT["keys"][name] = runstate.context().key
    REPORT["saw"][f"{name}, in the step"] = [await act(f"{name}: reserve"), await ask(f"{name}: confirm")]
    return [await SCENARIOS[name].pause(), await act(f"{name}: notify")]


async def handle(name):
    scenario = SCENARIOS[name]
    if (seen := await scenario.before()) is not None:  # the second worker does not run every job
        REPORT["saw"][name] = seen
    if not scenario.in_step:
        return await scenario.pause()
    return [await in_progress(name), await ask(f"{name}: sum up")]


# Under the second worker, only their histories say that these jobs follow the rules of an agent.
ROLLED_BACK = {"define": client.agent} if PHASE == "park" else {"durable": True}
QUEUES = {
    "jobs": queue("jobs", durable=True, non_retryable=[steps.FINAL_ERROR])(handle),
    "leads": queue("leads", durable=True, pause_after="100ms")(handle),
    "versioned": queue("versioned", durable=True, version=2 if PHASE == "park" else 3, keep_history="7d")(handle),
    "agents": queue("agents", client.agent, pause_after="100ms")(handle),
    "former agents": queue("former-agents", **ROLLED_BACK)(handle),
    "streams": queue("streams", client.agent, pause_after="100ms", stream=True)(handle),
    "thread pools": queue("thread-pools", durable=True, thread_pools=True)(handle),
    "detailed streams": queue("detailed-streams", client.agent, stream={"reasoning": True, "tools": True})(handle),
    "impatient": queue("impatient", client.agent, **IMPATIENT)(handle),
    "patient": queue("patient", client.agent, **PATIENT)(handle),
    "storeless": queue("storeless", storeless.queue, durable=True)(handle),
    "kept": queue("kept", client.agent, keep_history="7d")(handle),
    "notified": queue("notified", client.agent)(handle),
    "undone": queue("undone", client.agent)(handle),
}
hooks.define(QUEUES["notified"], QUEUES["undone"])


def find_job(name):
    return QUEUES[SCENARIOS[name].queue].job(REPORT["jobs"][name])


def serve():
    for each in (client, storeless):
        threading.Thread(target=each.serve, daemon=True).start()


def park():
    for name, scenario in SCENARIOS.items():
        REPORT["jobs"][name] = QUEUES[scenario.queue].send(name).id
        for topic, data in scenario.messages:
            find_job(name).send(topic, data)
    serve()
    for name, scenario in SCENARIOS.items():
        try:
            scenario.park(find_job(name))
        except AssertionError as error:
            raise AssertionError(f"{name!r} was not parked: {find_job(name).status()}") from error
    exports.export()


def resume():
    REPORT["jobs"] = json.load(sys.stdin)
    for name, scenario in SCENARIOS.items():
        for topic, data in scenario.answers:
            find_job(name).send(topic, data)
    serve()
    for name, scenario in SCENARIOS.items():
        try:
            REPORT["results"][name] = scenario.finish(find_job(name))
        except runstate.TaskFailedError as error:
            REPORT["results"][name] = f"failed: {error}"


def replay():
    REPORT["results"] = {file: exports.replay(file) for file in json.load(sys.stdin)}


if __name__ == "__main__":
    {"park": park, "resume": resume, "replay": replay}[PHASE]()
    print(json.dumps(REPORT), flush=True)
    os._exit(0)  # like a crash, this returns no job

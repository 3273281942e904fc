"""Each recipe of `frameworks.md` resumes as a sub-agent after a wait and a kill, replays offline, and is capped."""

from decimal import Decimal

import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from chaos.testbed.llm_provider import replies
from tests.frameworks.environments import NODE_PACKAGES
from tests.frameworks.recipe_workers import (
    EXPECTED_WARNINGS,
    TITLES,
    needs_environments,
    recipe_of,
    shell_turn,
    write_worker,
)
from tests.frameworks.recipe_workers import start_worker as start_worker
from tests.frameworks.test_recipes import spend_the_rest
from tests.quiet import assert_quiet
from tests.sdk.streams.chat import page_of

# With the files of exported jobs as arguments, a worker only replays those.
PYTHON_WORKER = """
import dataclasses, json, sys
clerks = runstate.agent("clerks", handle, attempts=2, backoff=0, lease="10m", keep_history="1d")
plain = runstate.queue("plain", handle, attempts=1, lease="10m")
leads = runstate.agent("leads", lambda tickets: clerks.gather(tickets), pause_after=0, lease="10m")
for file in sys.argv[1:]:
    import runstate.testing
    print(json.dumps({"kind": "replay", **dataclasses.asdict(runstate.testing.replay(clerks, file))}))
if not sys.argv[1:]:
    runstate.serve(queues=[clerks, plain, leads], check_replay=True)
"""
NODE_WORKER = """
import { testing } from 'runstate-cluster-sdk';
const clerks = runstate.agent('clerks', runAgent, { attempts: 2, backoff: 0, lease: '10m', keepHistory: '1d' });
const plain = runstate.queue('plain', runAgent, { attempts: 1, lease: '10m' });
const leads = runstate.agent('leads', (tickets: string[]) => clerks.gather(tickets), { pauseAfter: 0, lease: '10m' });
const files = process.argv.slice(2);
for (const file of files) console.log(JSON.stringify({ kind: 'replay', ...(await testing.replay(clerks, file)) }));
if (files.length === 0) await runstate.serve({ queues: [clerks, plain, leads], checkReplay: true });
"""
FAILING_TOOL = """const errors = new Map([['17', new RetryLater(0)], ['18', new TypeError('bug')]]);
async function fail({ order }: { order: string }): Promise<string> {
  const error = errors.get(order);
  if (errors.delete(order)) throw error;
  return 'refunded';
}
"""
WHOLE_APPLICATION = """\
import uuid

from openai import OpenAI

import runstate

runstate.llm.Meter("openai", rpm=500, tpm=200_000, budget="5").instrument()
client = OpenAI()


@runstate.step
def browse(task: str) -> str:  # stands for the application
    prompt = f"You are in tab {uuid.uuid4()}. {task}"
    return client.responses.create(model="gpt-4o-mini", input=prompt, max_output_tokens=200).output_text


@runstate.agent("errands", stream=True, repeatable_tools=["*"])  # its tools are not steps
def errand(task: str) -> str:
    offer = browse(task)
    return offer if runstate.ask({"accept": offer}) is True else "rejected"
"""
# The application first lets the model call a tool, which is no step. The worker runs where `openai` is installed.
APPLICATION_WITH_A_TOOL = """
    tools = [{"type": "function", "name": "order", "parameters": {"type": "object", "properties": {}}}]
    prompt = [{"role": "user", "content": prompt}]
    (call,) = client.responses.create(model="gpt-4o-mini", input=prompt, tools=tools, max_output_tokens=200).output
    with open("orders", "a") as orders:
        print("ordered", file=orders)
    prompt += [call, {"type": "function_call_output", "call_id": call.call_id, "output": "ordered"}]
    return client"""
# The guard of `messages.md`.
AT_MOST_ONCE = '''
    token = uuid.uuid4().hex
    if runstate.step(lambda: token, name="start")() != token:
        return "interrupted"'''

MALFORMED_CALLS = {
    "wrong type": ("refund", '{"order": "17", "amount": "much", "name": []}'),
    "missing argument": ("refund", "{}"),
    "broken JSON": ("refund", '{"order": "17",'),
    "unknown tool": ("repay", "{}"),
}
# Gemini returns the arguments as an object, and LangChain ignores such a call.
WITHOUT_BROKEN_JSON = ("Google ADK", "LangGraph", "LangChain.js")

# The provider's first reply to an agent, and its later ones.
TOOL_TURNS = ({"tool": "refund", "tool_arguments": {"order": "17", "amount": 12}}, {})
TURNS = {
    "DSPy": (TOOL_TURNS[0], {"tool": "submit", "tool_arguments": {"answer": "refunded 12"}, "repeat_tool": True}),
    "smolagents": (
        {"text": "<code>outcome = refund_order('17', 12)</code>"},
        {"text": "<code>final_answer(outcome)</code>"},
    ),
    "AI SDK": ({"tool": "refund", "tool_arguments": {"name": "Acme"}}, {}),
    "mini-swe-agent": (
        shell_turn("echo ran >> commands; until [ -f approved ]; do sleep 0.1; done"),
        shell_turn("echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT; echo refunded 12"),
    ),
}


def as_metered(body):
    """Return a client's request as the meter sends it. LlamaIndex does not ask for the usage of a stream."""
    is_chat_stream = body.get("stream") and "messages" in body
    return {"stream_options": {"include_usage": True}, **body} if is_chat_stream else body


def assert_offline_replays_show_the_requests(jobs, command, start_worker, provider, folder):
    sent = [each["body"] for each in provider.requests]
    files = [folder / f"{job.id}.json" for job in jobs]
    exports = [job.export(file) for job, file in zip(jobs, files, strict=True)]
    replayer = start_worker("replayer", [*command, *map(str, files)], is_offline=True)
    assert replayer.wait(HANG_SECONDS) == 0, replayer.output()
    for exported, replayed in zip(exports, replayer.reports("replay"), strict=True):
        first, _cut_off, repeated = (body for body in sent if exported["input"] in str(body))
        assert [as_metered(each["body"]) for each in replayed["requests"]] == [first, repeated]
        assert (replayed["result"], replayed["missing"]) == (exported["job"]["outcome"], [])
    assert len(provider.requests) == len(sent)
    assert_quiet(replayer.output(), *EXPECTED_WARNINGS)


@pytest.mark.parametrize("title", TITLES)
def test_sub_agents_resume_after_a_wait_and_a_kill_and_stop_at_a_cap(title, start_worker, provider, memory, tmp_path):
    first, later = TURNS.get(title, TOOL_TURNS)
    has_shell = title == "mini-swe-agent"
    budget = "gemini" if title == "Google ADK" else "openai"
    outcome = "refunded" if title == "AI SDK" else "refunded 12"
    serving = NODE_WORKER if title in NODE_PACKAGES else PYTHON_WORKER
    command = write_worker(title, recipe_of(title) + serving, tmp_path)
    clerks = runstate.agent("clerks")
    provider.configure(**first)
    lead = runstate.agent("leads").send(["Refund order 17 for Acme.", "Refund order 17 for Globex."])
    victim = start_worker("victim", command)
    eventually(lambda: provider.requests or not victim.alive, what=victim.log_tail)
    assert victim.alive, victim.output()
    eventually(lambda: provider.stats()["calls"] == 2 and lead.status().state == "delayed", what=victim.log_tail)
    eventually(lambda: has_shell or len(lead.questions()) == 2, what=victim.log_tail)

    provider.configure(**later, delay_seconds=3600)
    (tmp_path / "approved").touch()
    for question in lead.questions():
        question.answer(True)
    eventually(lambda: provider.stats()["open"] == 2, what=victim.log_tail)
    victim.kill()

    provider.configure(delay_seconds=0)
    memory.advance(601)
    heir = start_worker("heir", command)
    assert [answer.strip() for answer in lead.result(HANG_SECONDS)] == [outcome] * 2, heir.output()
    assert len(provider.requests) == 6  # only the two that the kill cut off were repeated
    jobs = [each.job for each in clerks.jobs()]
    assert len(jobs) == 2
    assert_offline_replays_show_the_requests(jobs, command, start_worker, provider, tmp_path)
    assert not has_shell or (tmp_path / "commands").read_text() == "ran\n" * 2
    assert_quiet(victim.output() + heir.output(), *EXPECTED_WARNINGS)

    provider.reset()
    with runstate.budget(budget, reserve="4"):
        provider.configure(**first, input_tokens=10_000_000)  # at least $1.50
    capped = clerks.send("Refund order 17 for Hooli.")
    eventually(lambda: capped.questions() or capped.status().state == "failed", what=heir.log_tail)
    for question in capped.questions():
        question.answer(True)
    with pytest.raises(runstate.TaskFailedError, match=f"budget '{budget}' has 0"):
        capped.result(HANG_SECONDS)
    with pytest.raises(runstate.TaskFailedError, match=f"budget '{budget}' has 0"):
        runstate.queue("plain").send("Say hello.").result(HANG_SECONDS)
    assert len(provider.requests) == 1


@pytest.mark.parametrize("title", [title for title in TITLES if title != "smolagents"])  # whose model writes code
def test_a_malformed_tool_call_is_returned_to_the_model(title, start_worker, provider, monkeypatch, tmp_path):
    """If it failed the attempt, the step of another call in the same reply would make that failure final."""
    pending = []
    call_tool = replies._call_tool
    monkeypatch.setattr(replies, "_call_tool", lambda *arguments: pending.pop() if pending else call_tool(*arguments))
    serving = NODE_WORKER if title in NODE_PACKAGES else PYTHON_WORKER
    worker = start_worker("worker", write_worker(title, recipe_of(title) + serving, tmp_path))
    provider.configure(**TURNS.get(title, TOOL_TURNS)[1])
    for mistake, call in MALFORMED_CALLS.items():
        if mistake == "broken JSON" and title in WITHOUT_BROKEN_JSON:
            continue
        pending[:] = [call]
        before = len(provider.requests)
        job = runstate.agent("clerks").send(f"Refund order 17, with a {mistake}.")
        eventually(lambda job=job: job.questions() or job.status().state == "succeeded", what=worker.log_tail)
        for question in job.questions():  # some frameworks do not check the types
            question.answer(True)
        job.result(HANG_SECONDS)
        assert (job.status().attempt, len(provider.requests) - before) == (1, 2), mistake


@needs_environments
@pytest.mark.parametrize("title", ["LangChain.js"])
def test_the_error_of_a_tool_reaches_its_job(title, start_worker, provider, tmp_path):
    recipe = recipe_of(title).replace("{ Meter }", "{ Meter, RetryLater }").replace("step(refund,", "step(fail,")
    start_worker("worker", write_worker(title, recipe + FAILING_TOOL + NODE_WORKER, tmp_path))
    # The plain queue has one attempt, so its job runs again only if the error is not wrapped.
    for queue, order in ((runstate.queue("plain"), "17"), (runstate.agent("clerks"), "18")):
        provider.configure(tool_arguments={"order": order, "amount": 12})
        assert queue.send(f"Refund order {order}.").result(HANG_SECONDS) == "refunded"


def whole_application(folder, old="", new=""):
    """Return the command of a worker that runs an application in one step, with one replacement."""
    assert old in WHOLE_APPLICATION
    options = 'stream=True, pause_after=0, attempts=2, backoff=0, lease="10m"'
    program = WHOLE_APPLICATION.replace(old, new).replace("stream=True", options)
    return write_worker("OpenAI Agents SDK", f"{program}runstate.serve()\n", folder)


def approve_after_a_pause(job, worker):
    eventually(lambda: job.status().state == "delayed" and job.questions(), what=worker.log_tail)
    (question,) = job.questions()
    question.answer(True)


def test_a_whole_application_in_one_step_survives_an_approval(start_worker, provider, memory, tmp_path):
    provider.configure(text="A red kettle.")
    worker = start_worker("worker", whole_application(tmp_path))
    job = runstate.agent("errands").send("Find a kettle.")
    approve_after_a_pause(job, worker)
    assert job.result(HANG_SECONDS) == "A red kettle."
    assert (page_of(job.stream()), len(provider.requests)) == (["A red kettle."], 1)
    assert Decimal(memory.client().budgets.spending("openai")["total"]) == provider.bill > 0
    assert_quiet(worker.output(), *EXPECTED_WARNINGS)

    spend_the_rest("openai")
    with pytest.raises(runstate.TaskFailedError, match="budget 'openai' has 0"):
        runstate.agent("errands").send("Find a teapot.").result(HANG_SECONDS)
    assert len(provider.requests) == 1


def test_a_whole_application_outside_a_step_diverges_after_an_approval(start_worker, tmp_path):
    worker = start_worker("worker", whole_application(tmp_path, "@runstate.step\n"))
    job = runstate.agent("errands").send("Find a kettle.")
    approve_after_a_pause(job, worker)
    with pytest.raises(runstate.TaskFailedError, match="DivergedError"):
        job.result(HANG_SECONDS)


@pytest.mark.parametrize(("guard", "runs"), [("", 2), (AT_MOST_ONCE, 1)], ids=["unguarded", "guarded"])
def test_a_whole_application_starts_over_after_a_kill_unless_it_is_guarded(
    guard, runs, start_worker, provider, memory, tmp_path
):
    command = whole_application(tmp_path, "\n    return client", guard + APPLICATION_WITH_A_TOOL)
    provider.enqueue()
    provider.enqueue(delay_seconds=3600)
    victim = start_worker("victim", command)
    job = runstate.agent("errands").send("Order a kettle.")
    eventually(lambda: len(provider.requests) == 2, what=victim.log_tail)
    victim.kill()

    memory.advance(601)
    heir = start_worker("heir", command)
    approve_after_a_pause(job, heir)
    assert (job.result(HANG_SECONDS) == "interrupted") == bool(guard)
    assert (len(provider.requests), (tmp_path / "orders").read_text()) == (2 * runs, "ordered\n" * runs)
    idle = ["no model call of this process has reached a meter"] if guard else []
    assert_quiet(victim.output() + heir.output(), *EXPECTED_WARNINGS, "restarts and pays again", *idle)

"""The cases in synchronous Python. `cases.py` describes them."""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import islice

import httpx2

import runstate
from ops.bench.features.programs import inputs
from ops.bench.features.programs.inputs import URL, Record, Report, name, record, records, request, text
from ops.bench.features.programs.protocol import rounds, run_cases
from ops.bench.features.programs.scenes import CONCURRENCY, failed_jobs, serving, wait_until_paused, waiting_jobs


def echo(item: Record) -> Record:
    return item


def _time_calls(function: Callable[[Record], object], size: int) -> None:
    for _ in rounds():
        for item in records(size):
            function(item)


def _time_job(handler: Callable[[list[Record]], object], size: int, *others: runstate.Queue[Record, Record]) -> None:
    agent = runstate.agent(name(), handler)
    with serving(agent, *others):
        for _ in rounds():
            agent(records(size))


def _time_resume(work: Callable[[], object]) -> None:
    reached = threading.Semaphore(0)

    @runstate.agent(name(), replay_timeout="10m")
    def agent(_: None) -> None:
        work()
        reached.release()
        runstate.receive("never")

    with serving(agent):
        job = agent.send(None)
        wait_until_paused(job)
        reached.acquire()
        for _ in rounds(lambda: wait_until_paused(job)):
            job.wake()
            reached.acquire()
        wait_until_paused(job)


def send(size: int) -> None:
    _time_calls(runstate.queue(name(), echo).send, size)


def gather(size: int) -> None:
    queue = runstate.queue(name(), echo, concurrency=CONCURRENCY)
    with serving(queue):
        for _ in rounds():
            items = records(size)
            assert queue.gather(items) == items


def subagents(size: int) -> None:
    agent = runstate.agent(name(), echo, concurrency=CONCURRENCY)
    _time_job(lambda items: len(agent.gather(items)), size, agent)


def steps(size: int) -> None:
    step = runstate.step(echo, name=name())
    _time_job(lambda items: len([step(item) for item in items]), size)


def _conversation(turns: int) -> Callable[[], None]:
    client = inputs.meter().client(transport=inputs.provider())

    @runstate.step(name=name())
    def search(arguments: str) -> str:
        return text(inputs.TOOL_RESULT_WORDS)

    def converse() -> None:
        messages = [{"role": "user", "content": "Go."}]
        for _ in range(turns):
            message = client.post(URL, json=request(messages)).json()["choices"][0]["message"]
            messages += inputs.tool_turn(message, search(message["tool_calls"][0]["function"]["arguments"]))

    return converse


def turns(size: int) -> None:
    converse = _conversation(size)
    _time_job(lambda _: converse(), 1)


def resume(size: int) -> None:
    _time_resume(_conversation(size))


def stream(size: int) -> None:
    client: httpx2.Client = inputs.meter().client(transport=inputs.streaming_provider(size))

    @runstate.agent(name(), stream=True)
    def answer(prompt: str) -> None:
        client.post(URL, json=request([{"role": "user", "content": prompt}], stream=True))

    with serving(answer):
        for _ in rounds():
            assert "".join(piece.text for piece in answer.send(name()).stream()).count(" ") == size


def sse(size: int) -> None:
    @runstate.agent(name(), stream=True)
    def write_parts(_: None) -> None:
        for number in range(size):
            with runstate.part(f"note {number}") as write:
                write(text(20))

    with serving(write_parts):
        job = write_parts.send(None)
        job.result()
    for _ in rounds():
        assert b"".join(runstate.sse(job, format="ai-sdk")).count(b"data:") > size


def messages(size: int) -> None:
    @runstate.agent(name())
    def agent(_: Record) -> int:
        return len([runstate.receive("note") for _ in range(size)])

    with serving(agent):
        for _ in rounds():
            job = agent.send(record())
            for item in records(size):
                job.send("note", item)
            assert job.result() == size


def questions(size: int) -> None:
    @runstate.agent(name(), concurrency=CONCURRENCY)
    def agent(item: Record) -> bool:
        return runstate.ask(item) is True

    with serving(agent):
        for _ in rounds():
            jobs = [agent.send(item) for item in records(size)]
            while len(asked := agent.questions()) < size:
                time.sleep(0.01)
            for question in asked:
                question.answer(True)
            assert all(job.result() for job in jobs)


def check_replay(size: int) -> None:
    queue = waiting_jobs(size)
    for _ in rounds():
        assert runstate.check_replay(queues=[queue], progress=False).ok


def failed(size: int) -> None:
    queue = failed_jobs(size)
    for _ in rounds():
        assert len(queue.failed()) == size


def once(size: int) -> None:
    _time_calls(runstate.once(echo, name=name()), size)


def claims(size: int) -> None:
    run = runstate.Runstate().scopes.join(name())
    for _ in rounds():
        for _ in range(size):
            with run.claim(name()):
                pass


def quotas(size: int) -> None:
    _time_calls(runstate.slots(name(), max=10)(runstate.limit(name(), max=1_000_000, per="minute")(echo)), size)


def budgets(size: int) -> None:
    _time_calls(runstate.budget(name(), reserve=0.02, cost=lambda _: 0.01, limit=1_000_000)(echo), size)


def events(size: int) -> None:
    for _ in rounds():
        kind = name()
        for item in records(size):
            runstate.emit(kind, item)
        assert len(list(islice(runstate.events(types=[kind], after="start"), size))) == size


def timers(size: int) -> None:
    _time_calls(lambda _: runstate.sleep(name(), until=datetime.now(UTC)), size)


def barriers(size: int) -> None:
    _time_calls(lambda _: runstate.together(name(), 1), size)


def runs(size: int) -> None:
    for _ in rounds():
        parent = runstate.child(name())
        for _ in range(size):
            parent.child("request", key=name(), tags={"customer": name()}).run_id()
        parent.stop()


def values(size: int) -> None:
    queue = runstate.queue(name(), echo)
    rows = records(size)
    with serving(queue):
        for _ in rounds():
            assert len(queue({"name": name(), "rows": rows})["rows"]) == size


def payloads(size: int) -> None:
    values(size)


def _count_rows(report: Report) -> int:
    return len(report.rows)


def send_model(size: int) -> None:
    queue = runstate.queue(name(), _count_rows)
    reports = inputs.reports(size)
    for _ in rounds():
        for report in reports:
            queue.send(report.model_copy(update={"name": name()}))  # an equal input would find its job


def return_model(size: int) -> None:
    reports = inputs.reports(size)

    @runstate.once(name=name())
    def load(number: int, key: str) -> Report:
        return reports[number]

    for _ in rounds():
        for number in range(len(reports)):
            load(number, name())


def once_model(size: int) -> None:
    count_rows = runstate.once(_count_rows, name=name())
    reports = inputs.reports(size)
    for _ in rounds(lambda: list(map(count_rows, reports))):
        assert set(map(count_rows, reports)) == {size}


if __name__ == "__main__":
    run_cases(globals())

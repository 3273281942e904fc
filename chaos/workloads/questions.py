"""Question workload: two answers at different nodes race with each other, and with the question's deadline.

A worker can time out a question that still takes answers only if its estimate of the cluster's time is ahead, which no
fault causes reliably. A hasty job therefore holds its first poll until the answers were sent, and then reports a time
after the deadline. Each job also postpones itself once after `ask` has returned, so that a replay sees the result.
"""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import runstate
from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.worker import EXPECTED_ERRORS, Worker
from runstate.durable.state.routines import ROUTINE

NAME = "questions"
RACES = EARLY, HASTY, LATE, CLOSE = "early", "hasty", "late", "close"
TIMEOUT_SECONDS = {EARLY: 5.0, HASTY: 5.0, LATE: 0.5, CLOSE: 1.0}
OFFSET_SECONDS = {LATE: (0.0, 0.2), CLOSE: (-0.6, 0.0)}  # of the answers from the deadline; the others go at once
POLL_SECONDS = 0.05
WAIT_SECONDS = 4.0  # how long the sender and the handler wait for each other, and the sender for a node
ACCEPTED = "accepted"  # the other outcome of an answer is the reason of its CONFLICT

_rounds = itertools.count()


def _note(worker: Worker, job: str, subject: str) -> Path:
    """Return the file in which a job's sender and its handler tell each other something."""
    return worker.folder / NAME / f"{job}.{subject}"


async def _read(note: Path) -> str:
    """Return the text of a note, or "" if it is not written in time."""
    until = time.monotonic() + WAIT_SECONDS
    while not (note.exists() and note.read_text()):
        if time.monotonic() >= until:
            return ""
        await asyncio.sleep(POLL_SECONDS)
    return note.read_text()


def _hasten_deadline(worker: Worker, job: str) -> None:
    """Patch this delivery's store, because the SDK runs no user code between a poll and the timeout."""
    routine = ROUTINE.get()
    assert routine is not None
    poll = routine.execution.store.poll

    async def poll_too_early(topics: Sequence[str]) -> tuple[float, float]:
        now, polled_at = await poll(topics)
        _note(worker, job, "asked").write_text(topics[0])
        if await _read(_note(worker, job, "answered")):
            worker.record("questions.hastened", job=job)
        return now + TIMEOUT_SECONDS[HASTY], polled_at

    routine.execution.store.poll = poll_too_early  # type: ignore[method-assign]


def declare_queues(worker: Worker) -> None:
    async def do(job: str) -> None:
        race = job.partition("-")[0]
        asked = _note(worker, job, "asked")
        if race == HASTY and not asked.exists():
            _hasten_deadline(worker, job)
        notify = None if race == HASTY else lambda question: asked.write_text(question.id)
        answer = await runstate.aask(job, timeout=TIMEOUT_SECONDS[race], notify=notify)
        worker.record("questions.returned", job=job, answer=answer)
        with suppress(FileExistsError):
            _note(worker, job, "replayed").touch(exist_ok=False)
            raise runstate.RetryLater(0)

    (worker.folder / NAME).mkdir(exist_ok=True)
    worker.queues[NAME] = worker.verbs.queue(
        NAME, do, durable=True, lease="3s", attempts=100, concurrency=3, backoff=BACKOFF
    )


async def work(worker: Worker) -> None:
    race = RACES[(next(_rounds) + int(worker.name[1:])) % len(RACES)]  # so that two rounds of a slow run have all
    name = f"{race}-{worker.unique()}"
    job = await worker.queues[NAME].asend(name)
    asked = _note(worker, name, "asked")
    if question_id := await _read(asked):
        copies = await _read_at_two_nodes(worker, question_id)
        if copies and race in OFFSET_SECONDS:
            await asyncio.sleep(_seconds_left(copies[0], asked) + worker.rng.uniform(*OFFSET_SECONDS[race]))
        await asyncio.gather(*(_answer(worker, name, question) for question in copies))
        _note(worker, name, "answered").write_text("yes")
    await job.aresult(timeout="20s")


def _seconds_left(question: runstate.Question, asked: Path) -> float:
    """Return slightly more than the time until the deadline. The cluster's clock can differ from this machine's."""
    assert question.until is not None
    return (question.until - question.since).total_seconds() - (time.time() - asked.stat().st_mtime)


async def _read_at_two_nodes(worker: Worker, question_id: str) -> list[runstate.Question]:
    """Return the question from the first two nodes that respond. Each copy sends its answer to its own node."""
    reads = [asyncio.create_task(client.aquestion(question_id)) for client in worker.node_clients]
    copies = []
    try:
        for read in asyncio.as_completed(reads, timeout=WAIT_SECONDS):
            with suppress(TimeoutError, *EXPECTED_ERRORS):
                copies.append(await read)
            if len(copies) == 2:
                break
    finally:
        for task in reads:
            task.cancel()
        await asyncio.gather(*reads, return_exceptions=True)
    return copies


async def _answer(worker: Worker, job: str, question: runstate.Question) -> None:
    """Send an answer that no other call sends. Its outcome is unknown unless one is recorded."""
    answer = worker.unique()
    worker.record("questions.sent", job=job, answer=answer)
    with suppress(TimeoutError, *EXPECTED_ERRORS):
        outcome = ACCEPTED
        try:
            await asyncio.wait_for(question.aanswer(answer, by=worker.name), WAIT_SECONDS)
        except runstate.ConflictError as error:
            outcome = error.details["reason"]
        worker.record("questions.outcome", job=job, answer=answer, outcome=outcome)


# ---------------------------------------------------------------------- checker


def _by_job(evidence: Evidence, kind: str, field: str) -> dict[str, list[str | None]]:
    values = defaultdict(list)
    for fact in evidence.of(kind):
        values[fact["job"]].append(fact[field])
    return values


def check(evidence: Evidence) -> Iterator[str]:
    """Check that all deliveries of a job get one result: its accepted answer, and never a refused or a foreign one."""
    sent = _by_job(evidence, "questions.sent", "answer")
    results = _by_job(evidence, "questions.returned", "answer")
    for job, answers in results.items():
        if len(set(answers)) > 1:
            yield f"the deliveries of {job} got different results: {answers}"
        for answer in set(answers) - {None, *sent[job]}:
            yield f"{job} got the answer {answer}, which was not sent to it"
    for job, outcomes in _by_job(evidence, "questions.outcome", "outcome").items():
        if outcomes.count(ACCEPTED) > 1:
            yield f"the question of {job} accepted {outcomes.count(ACCEPTED)} answers"
    for fact in evidence.of("questions.outcome"):
        job, answer, outcome = fact["job"], fact["answer"], fact["outcome"]
        if outcome == ACCEPTED and answer not in results[job]:
            yield f"{job} never got the accepted answer {answer}: `ask` returned {results[job]}"
        elif outcome != ACCEPTED and answer in results[job]:
            yield f"{job} got the answer {answer}, which was refused as {outcome}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that an answer lost to another and to the deadline, that one beat a timeout, and that one was replayed."""
    outcomes = _by_job(evidence, "questions.outcome", "outcome")
    if not any({ACCEPTED, "answered"} <= set(found) for found in outcomes.values()):
        yield "no answer lost the race with an answer at another node"
    if not any("expired" in found for found in outcomes.values()):
        yield "no answer came after its deadline"
    if not any(ACCEPTED in outcomes[fact["job"]] for fact in evidence.of("questions.hastened")):
        yield "no answer was accepted between a worker's poll and its timeout"
    if not any(len(found) > 1 and found[0] for found in _by_job(evidence, "questions.returned", "answer").values()):
        yield "no answer was replayed"

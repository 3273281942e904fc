"""The functions for your web routes. Call them after you have checked that the chat belongs to the customer."""

import json
from contextlib import suppress
from decimal import Decimal
from typing import Any

import runstate

from . import db
from .assistant import answer

NOTE = "I was interrupted. These were my tool calls, and one without a result may have run:"


def customer_run(customer: str) -> runstate.Runstate:
    return runstate.child("customer", key=customer, tags={"customer": customer})


def offer(job: runstate.Job[str], message: dict[str, Any]) -> bool:
    """Give a message to the previous turn. If that has been stopped or has failed, save what it has done."""
    stored_id = job.id  # the handle takes a new ID when it finds that the job has been retried
    if job.offer("follow-up", message, key=str(message["number"])):
        for question in job.questions():  # the message must not wait for an answer
            with suppress(runstate.ConflictError):
                question.answer(False)
        return True
    if (state := job.status().state) in ("cancelled", "failed"):
        parts = {piece.part: piece for piece in job.stream(tools=True, wait=False)}
        tools = [[piece.name, piece.data] for piece in parts.values() if piece.kind.startswith("tool") and piece.data]
        db.set_ending(stored_id, state, f"{NOTE} {json.dumps(tools)}" if tools else None)
    return False


def post(customer: str, chat: str, id: str, text: str) -> str:
    """Return the ID of the job that answers a message."""
    number, job_id = db.add(chat, id, text)
    if job_id is not None:
        return job_id
    message = {"chat": chat, "number": number, "text": text}
    with runstate.use(customer_run(customer).child("chat", key=chat)):
        with suppress(runstate.NotFoundError):  # the previous turn has been deleted
            if (last := db.last_job(chat)) and offer(answer.job(last), message):
                job_id = last
        job_id = job_id or answer.send(message, key=id).id
    db.set_job(number, job_id)
    return job_id


def stop(customer: str, chat: str) -> None:
    if job_id := db.last_job(chat):
        answer.job(job_id, within=customer_run(customer)).cancel()


def cost(customer: str, chat: str) -> Decimal:
    return customer_run(customer).child("chat", key=chat).spent("openai")


def erase(customer: str) -> None:
    run = customer_run(customer)
    run.stop()
    run.purge(erase=True)

"""Replay an exported job without a cluster, to see its model requests or to test a handler against it."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from typing import Any, Literal

from runstate._core.runtime import clock
from runstate._core.runtime.checking import refuse_in_check
from runstate._core.runtime.threads import run_coroutine
from runstate._core.session.session import STAND_IN, Session
from runstate._core.transport.retrying import Body, Reply, Transport
from runstate._core.values import payloads
from runstate.config import Config, Options, resolve_payload_store
from runstate.durable.check import Check
from runstate.durable.history import job_file
from runstate.durable.history.content import shorten
from runstate.durable.history.divergence import ALL_MESSAGES, MadeRequest, changed_parts, describe, digest
from runstate.durable.history.rules import FORMAT, HANDLER, Record
from runstate.errors import ConfigError, DivergedError, NotFoundError
from runstate.queues.queue import Queue
from runstate.queues.worker.replay_check import message_of, run_check
from runstate.runs.run import run_info

SHOWN_CHARACTERS = 4_000
OFFLINE = "offline"  # the API key, and the ID of the space

Fields = Mapping[str, Any]
Reason = Literal["in_step", "discarded", "changed", "unanswered", "unrecorded"]


@dataclass(frozen=True)
class SentRequest:
    """A model request whose hash is in the history, with a response. So the job has sent exactly this.

    Attributes:
        step: Its number in `job.steps()`, which `fork` takes.
        model: The name of the model.
        body: The JSON that the provider's client has written.
    """

    step: int
    model: str
    body: dict[str, Any]


@dataclass(frozen=True)
class MissingRequest:
    """A model call for which a replay cannot show what was sent.

    Attributes:
        step: Its number in `job.steps()`, or None if it has no record.
        model: The name of the model.
        reason: `"in_step"`, `"discarded"`, `"changed"`, `"unanswered"` or `"unrecorded"`.
        unverified_body: The request that the current code makes there, or None. The job may never have sent it.
    """

    step: int | None
    model: str
    reason: Reason
    unverified_body: dict[str, Any] | None


@dataclass(frozen=True)
class ReplayedJob[R]:
    """The result of `replay`.

    Attributes:
        result: What the handler has returned, or None if there is an `error`.
        error: For a job that has not succeeded, why the handler has stopped after its last record. Otherwise None.
        requests: The requests that the job has sent, in the order of its history.
        missing: Its other model calls.
    """

    result: R | None
    error: str | None
    requests: list[SentRequest]
    missing: list[MissingRequest]


def replay[R](agent: Queue[Any, R], file: str | os.PathLike[str], *, strict: bool = True) -> ReplayedJob[R]:
    """Run a handler against an exported job, and return its result and its model requests.

    It needs no cluster, calls no model and runs no step. The handler's own code does run.

    Args:
        agent: An agent or a durable queue, with its handler.
        file: The path of a file from `job.export` or `runstate export`.
        strict: If false, a request with other instructions or settings gets its recorded response, and is `missing`.

    Raises:
        DivergedError: The handler does not repeat the job's calls.
        ConfigError: The file has no job of that queue.

    Example:
        assert runstate.testing.replay(solve, "bad.json").result == "Your order has shipped."
    """
    return run_coroutine(areplay(agent, file, strict=strict))


async def areplay[R](agent: Queue[Any, R], file: str | os.PathLike[str], *, strict: bool = True) -> ReplayedJob[R]:
    """Async version of `replay`."""
    if not isinstance(agent, Queue) or agent.handler is None or agent.settings.durable is None:
        raise ConfigError(f"replay: needs an agent or a durable queue that has a handler, not {agent!r:.80}")
    exported = job_file.read(file)
    if exported["queue"] != agent.name:
        raise ConfigError(f"replay: {file} has a job of queue {exported['queue']!r}, not of {agent.name!r}")
    if exported.get("historyFormat", 0) > FORMAT:
        raise ConfigError(f"replay: a later SDK has recorded the job in {file}; upgrade this one")
    return await asyncio.ensure_future(_replay(agent, exported, strict=strict))  # in a context of its own


async def _replay[R](agent: Queue[Any, R], file: Fields, *, strict: bool) -> ReplayedJob[R]:
    assert agent.settings.durable is not None
    space = agent.run.space
    job = file["job"]
    STAND_IN.set(_FileSession(space.session.options, file))
    payloads.EXPORTED.set(file.get("payloads"))
    check = Check(space, message_of(job), agent.settings.durable, {})
    await check.load()
    check.store.history.end_state = job["state"]
    run = run_info(file["runs"][0 if job.get("useRun") else -1])
    finding = await run_check(agent, check, "result", run, file["input"])

    failed = f"failed to replay job {job['id']}"
    if check.execution is None or HANDLER not in check.execution.replays:
        raise ConfigError(f"{failed}: {finding.cause}")
    made = check.execution.requests or []
    if strict and (guess := next((each for each in made if each.guessed), None)) is not None:
        assert guess.record is not None
        raise DivergedError(
            f"{failed}: {describe(guess.record)} has the same messages, but other instructions or settings. To allow "
            f"that, pass strict=False.\n{_show_change(guess.record, guess)}"
        )
    awaited = check.execution.replays[HANDLER].awaited
    if finding.cause is not None and (awaited is not None or job["state"] == "SUCCEEDED"):
        message = f"{failed}: {finding.cause}"
        instead = next((each for each in made if each.record is None), None)
        if instead is not None and awaited is not None and awaited.kind == "model":
            message += f"\n{_show_change(awaited, instead)}"
        raise DivergedError(message) from (None if isinstance(check.error, DivergedError) else check.error)
    return ReplayedJob(finding.result, finding.cause, *_sort_calls(file, made))


def _sort_calls(file: Fields, made: list[MadeRequest]) -> tuple[list[SentRequest], list[MissingRequest]]:
    """Return the requests that the history proves, and all other calls."""
    by_step = {each.record.number: each for each in made if each.record is not None}
    requests = []
    missing = []
    for row in (each for each in file["records"] if each["kind"] == "model"):
        step = row["number"]
        model = row.get("name", "")
        if (request := by_step.get(step)) is None or request.record is None:
            is_in_step = "body" in row and row.get("parent", HANDLER) != HANDLER
            missing.append(MissingRequest(step, model, "in_step" if is_in_step else "discarded", None))
        elif request.guessed or "status" not in request.record.body:  # a meter may have refused it
            reason: Reason = "changed" if request.guessed else "unanswered"
            missing.append(MissingRequest(step, model, reason, json.loads(request.content)))
        else:
            requests.append(SentRequest(step, model, json.loads(request.content)))
    unrecorded = (each for each in made if each.record is None)
    missing += [MissingRequest(None, each.call.name, "unrecorded", json.loads(each.content)) for each in unrecorded]
    return requests, missing


def _show_change(record: Record, request: MadeRequest) -> str:
    """Return the smallest part of a request that is known to contain its difference from a record."""
    changed = changed_parts(record, digest(request.call))
    shown = {name: part for name, part in request.call.parts().items() if name in changed and name != ALL_MESSAGES}
    if not shown:
        shown = json.loads(request.content)
        for name in ("messages", "input", "contents"):
            if not changed and isinstance(shown.get(name), list):
                shown[name] = [each for each in shown[name] if _is_instruction(each)]
        if "tools" in shown:  # last, because they are long
            shown["tools"] = shown.pop("tools")
    text = shorten(json.dumps(shown, ensure_ascii=False, default=str), SHOWN_CHARACTERS)
    return f"The history has only hashes of the old request. The new one has: {text}"


def _is_instruction(message: Any) -> bool:
    return isinstance(message, dict) and message.get("role") in ("system", "developer")


class _FileSession(Session):
    def __init__(self, options: Options, file: Fields) -> None:
        access = {"api_key": OFFLINE, "space_id": OFFLINE, "endpoints": "https://offline.invalid", "proxy": "none"}
        if "payloads" in file and resolve_payload_store(options.payload_store) is None:
            # A send needs a store for a large input, although its replay writes nothing.
            access["payload_store"] = os.devnull
        super().__init__(options.changed(**access))
        self._file = file

    @cached_property
    def transport(self) -> Transport:
        return _FileTransport(self.config, self._file)


class _FileTransport(Transport):
    """Answers the reads of a replay from a file, and opens no connection."""

    def __init__(self, config: Config, file: Fields) -> None:
        super().__init__(config)
        job = file["job"]
        records = file["records"]
        last = max((each["number"] for each in records), default=0)
        history = {**file, "lastRecord": last, "recordCount": len(records), "bytes": 0, "more": False}
        self._bodies = {f"/tasks/{each['id']}": each for each in (job, *file["subAgents"])}
        self._bodies[f"/tasks/{job['id']}/steps"] = history

    async def request(self, method: str, path: str, body: Body | None = None, **options: Any) -> Reply:
        path = path.removeprefix(f"/v1/spaces/{OFFLINE}")
        if path in self._bodies:
            return Reply(200, self._bodies[path], clock.now(), in_doubt=False)
        # The history outlasts a deleted job or run, so a replay can do without those.
        if path.rpartition("/")[0] not in ("/tasks", "/scopes"):
            refuse_in_check(f"reads {path} from the cluster")
        raise NotFoundError(f"an exported job does not have {path}")

    async def now(self) -> datetime:
        return datetime.now(UTC)

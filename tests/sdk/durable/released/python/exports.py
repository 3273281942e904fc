"""The jobs that the first worker exports, and their replay without a cluster or a payload store."""

import asyncio
import sys
from contextlib import suppress
from datetime import date

from facts import catalog, once
from large_values import PADDING, digest, scans
from models import ask
from modes import BLOCKING, call, receive, step, together
from questions import answer, ask_person
from scenario import HANG_SECONDS, act, client, effect, queue

import runstate
import runstate.testing


@step()
async def investigate() -> tuple:
    return date(2027, 1, 9), await ask("look into the ticket"), effect("attach the log") + PADDING


async def solve() -> list:
    """This has something for each field of the file."""
    return [
        [runstate.context().job_id, runstate.job_started_at().isoformat()],
        await ask("read the ticket"),
        digest(repr(await investigate())),
        await together(ask("short stream for the ticket", stream=True), act("tag the ticket")),
        [digest(await once(catalog, name="manual")()), await call(client.emit, client.aemit, "progress")],
        digest(await call(scans, scans.acall, f"the attachment{PADDING}")),
        digest(await call(scans.gather, scans.agather, ["the first page", "the second page"])),
        [digest(await receive("document")), await ask_person("Close it?")],
        await ask("answer the ticket"),
    ]


async def give_up() -> None:
    await ask("read the complaint")
    await act("forward the complaint")
    await ask("answer the complaint")
    raise runstate.NonRetryableError("no answer")


@queue("support", client.agent, keep_history="7d")
async def support(ticket: str) -> object:
    if ticket == "short":
        return await act("greet the customer")
    return await (give_up() if ticket == "failed" else solve())


def export() -> None:
    """Write the files `WORKER.NAME.job`."""
    jobs = {name: support.send(name) for name in ("short", "failed")}
    jobs["solved"] = support.send(f"solved{PADDING}")
    jobs["solved"].send("document", f"manual {PADDING}")
    answer(jobs["solved"])
    for name, job in jobs.items():
        with suppress(runstate.TaskFailedError):
            job.result(HANG_SECONDS)
        job.export(f"python-{sys.argv[1]}.{name}.job")


def replay(file: str) -> dict:
    if BLOCKING:
        replayed = runstate.testing.replay(support, file)
    else:
        replayed = asyncio.run(runstate.testing.areplay(support, file))
    return {
        "result": replayed.result,
        "stopped": replayed.error is not None,
        "requests": [[each.step, each.model, each.body] for each in replayed.requests],
        "missing": [[each.step, each.model, each.reason] for each in replayed.missing],
    }

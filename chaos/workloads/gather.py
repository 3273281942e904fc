"""Gather workload: `gather` returns the result of each input at that input's position.

The jobs are short and workers run many at once, so they are submitted, admitted and completed in bulk. Half of the
calls report progress, which makes their results arrive with watch events. An input starts with the name of the worker
that submits it.
"""

from collections.abc import Iterator

from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.worker import Worker
from runstate import Queue

NAME, JOBS, CONCURRENCY = "gathered-pages", 12, 8


def declare_queue(worker: Worker) -> Queue[str, dict[str, str]]:
    """Declare the queue with this worker's handler."""

    async def do(page: str) -> dict[str, str]:
        did = worker.unique()
        worker.record("gather.did", page=page, did=did)
        return {"page": page, "did": did}

    return worker.verbs.queue(NAME, do, lease="5s", attempts=20, concurrency=CONCURRENCY, backoff=BACKOFF)


async def work(worker: Worker) -> None:
    pages = [worker.unique() for _ in range(JOBS)]
    progress = worker.rng.choice((None, lambda done, total: None))
    results = await worker.gather_queue.agather(pages, timeout="40s", progress=progress)
    worker.record("gather.results", pages=pages, results=results)


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each position holds exactly what an execution for its input returned."""
    returned = [{"page": fact["page"], "did": fact["did"]} for fact in evidence.of("gather.did")]
    by_execution = {result["did"]: result for result in returned}
    for fact in evidence.of("gather.results"):
        pages, results = fact["pages"], fact["results"]
        if len(results) != len(pages):
            yield f"{fact.worker} received {len(results)} results for {len(pages)} inputs"
            continue
        for page, result in zip(pages, results, strict=True):
            if not isinstance(result, dict) or result != by_execution.get(result.get("did", "")):
                yield f"{fact.worker} received {result} for {page}, which no execution returned"
            elif result["page"] != page:
                yield f"{fact.worker} received the result of {result['page']} in the position of {page}"

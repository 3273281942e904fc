"""The Node worker, which runs the queue, gather, stacks, durable and late message workloads through the TypeScript SDK.

It records the same observations as the Python workers, so each checker judges both SDKs together.
"""

import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

from chaos.harness import node_sdk
from chaos.history import History
from chaos.workloads.evidence import Evidence

PROGRAM = node_sdk.PACKAGE / "test" / "programs" / "chaos-worker.js"
NAME_PREFIX = "node"
# Its rounds have their own kinds, so that the progress of one language cannot hide a stall of the other.
ROUNDS = ("queue in Node", "gather in Node", "stacks in Node", "durable in Node", "late-messages in Node")


def command(name: str, history: Path) -> list[str]:
    return [shutil.which("node") or "node", str(PROGRAM), name, str(history)]


def check(evidence: Evidence) -> Iterator[str]:
    """Check that results crossed languages in both directions. Otherwise the run has not tested the Node worker."""
    crossings = {(is_node(fact["did"]), is_node(fact.worker)) for fact in evidence.of("queue.result")}
    if (True, False) not in crossings:
        yield "no Python worker received the result of a job that the Node worker ran"
    if (False, True) not in crossings:
        yield "the Node worker received no result of a job that a Python worker ran"


def check_each_sdk(check_coverage: Callable[[Evidence], Iterator[str]], evidence: Evidence) -> Iterator[str]:
    """Run a coverage check on the observations of each language, so that one cannot hide a gap of the other."""
    for in_node in (False, True) if evidence.with_node else (False,):
        history = History(fact for fact in evidence.history.facts if is_node(fact.worker) == in_node)
        for gap in check_coverage(replace(evidence, history=history)):
            yield f"{'Node' if in_node else 'Python'}: {gap}"


def is_node(name: str) -> bool:
    """Return whether this is the name of a Node worker or of one of its executions."""
    return name.startswith(NAME_PREFIX)

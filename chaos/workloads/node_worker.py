"""The Node worker, which runs the queue, gather and stacks workloads through the TypeScript SDK.

It records the same observations as the Python workers, so each checker judges both SDKs together.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

from chaos.harness import node_sdk
from chaos.workloads.evidence import Evidence

PROGRAM = node_sdk.PACKAGE / "test" / "programs" / "chaos-worker.js"
NAME_PREFIX = "node"
# Its rounds have their own kinds, so that the progress of one language cannot hide a stall of the other.
ROUNDS = ("queue in Node", "gather in Node", "stacks in Node")


def command(name: str, history: Path) -> list[str]:
    return [shutil.which("node") or "node", str(PROGRAM), name, str(history)]


def check(evidence: Evidence) -> Iterator[str]:
    """Check that results crossed languages in both directions. Otherwise the run has not tested the Node worker."""
    crossings = {(is_node(fact["did"]), is_node(fact.worker)) for fact in evidence.of("queue.result")}
    if (True, False) not in crossings:
        yield "no Python worker received the result of a job that the Node worker ran"
    if (False, True) not in crossings:
        yield "the Node worker received no result of a job that a Python worker ran"


def is_node(name: str) -> bool:
    """Return whether this is the name of a Node worker or of one of its executions."""
    return name.startswith(NAME_PREFIX)

"""Generate correct durable programs of one agent. `trees` generates those of several.

A node is a JSON object with a `kind`, a unique `id`, `children`, and the options of its kind. The root is an `agent`.
An `agent` node is a job. Its queue is a `runstate.agent`.
"""

import hashlib
import random
from dataclasses import dataclass
from itertools import count

DEPTH = 2
QUEUED_SHARE = 0.1
NEVER_SECONDS = 30 * 86_400  # a timeout that no trial reaches

# The kinds of node, with their weights.
RECORDED = {
    "effect": 4,  # a step
    "failing-effect": 1,  # a step that raises an error, which its caller catches
    "model": 2,
    "failing-model": 1,  # a model call that the provider rejects, and a step that handles this
    "stream": 2,  # a model call whose stream is read to its end
    "checked-stream": 1,  # a stream, a model call after its first piece, and a step after its end
    "closed-stream": 1,  # the same, but its caller closes the stream after that model call
    "ask": 4,  # `runstate.ask`
    "receive": 3,  # a step that requests a message, and then `receive`
    "receive-any": 2,  # the same with `receive_any`
    "timer": 1,  # a wait that times out
    "gather": 1,  # two child jobs
}
UNRECORDED = {
    "plain": 2,  # a slow read, which each replay repeats
    "child": 1,  # a call of a queue
    "once": 1,
    "embedding": 1,  # followed by a step, so that the history keeps it
    "emit": 1,
}
COMPOUND = {
    "parallel": 4,
    "step": 2,
    "loop": 2,  # runs its children twice, so that only their order tells equal calls apart
    "version": 1,  # runs its first child in a job of version 1, and otherwise its second
}
TREE_LEAVES = {
    "paid": 8,  # a step under the request's budget
    "guarded-paid": 3,  # the same, but it catches the budget's refusal and returns a fallback
    "failing-effect": 1,
    "model": 1,
    "stream": 1,
    "cut-stream": 1,  # a stream that its caller closes after the first piece, and a step
    "down-model": 1,  # a model call that always gets status 503, which its caller swallows
    "ask": 7,
    "receive": 3,
    "receive-any": 1,
    "timer": 1,
}


@dataclass(frozen=True)
class Style:
    """A family of programs.

    Attributes:
        leaves: The weights of the nodes without children.
        bare_leaves: The same in a parallel branch that is not a step. Without them, every branch is a step.
        finishes_branches: Whether a job must do all the work that it can before it sleeps.
        is_tree: Whether its programs have sub-agents and failures, as those of `trees` and `compositions` do.
        needs_virtual_time: Whether a replay may wait for `replay_timeout`, so that only the simulator runs it.
    """

    leaves: dict[str, int]
    bare_leaves: dict[str, int] | None = None
    finishes_branches: bool = True
    is_tree: bool = False
    needs_virtual_time: bool = False


STYLES = {
    "step-branches": Style(RECORDED | UNRECORDED),
    # Beside a wait, a slow worker leaves a bare branch until the next wake.
    "bare-branches": Style(RECORDED | UNRECORDED, bare_leaves=RECORDED | {"once": 3}, finishes_branches=False),
    # A lead sleeps while its sub-agents work.
    "trees": Style(TREE_LEAVES, finishes_branches=False, is_tree=True),
    "compositions": Style({}, finishes_branches=False, is_tree=True),
    "fan-outs": Style({}, finishes_branches=False, is_tree=True, needs_virtual_time=True),
}


def mix(*parts):
    """Return a short hash of some strings."""
    return hashlib.sha256("|".join(parts).encode()).hexdigest()[:8]


def label_of(task):
    """Return the label of an agent's job, given its input."""
    return f"{task['request']}/{task['agent']['id']}"


def queue_of(agent):
    """Return the name of an agent's queue."""
    return f"{agent['queue']}-streaming" if agent["streams"] else agent["queue"]


def draw_question(rng, *, may_fail):
    """Return the options of an `ask` node. The first call of a "flaky-notify" raises."""
    return {
        "seconds": rng.choice([None, None, NEVER_SECONDS, 0, 0.5, 2, 2]),
        "notify": rng.choice([None, "notify", *(["flaky-notify"] * 2 if may_fail else ["notify"])]),
    }


def may_time_out(node):
    return node["seconds"] not in (None, NEVER_SECONDS)


def generate(style, seed):
    """Return a program. It begins with an effect, which reveals the job's version."""
    rng = random.Random(seed)
    ids = count()

    def node(kind, children=()):
        return {"kind": kind, "id": f"n{next(ids)}", "children": list(children)}

    def block(kind, depth, leaves):
        return node(kind, [draw(depth, leaves) for _ in range(rng.randint(1, 3))])

    def branch(depth):
        if style.bare_leaves and rng.random() < 0.7:
            return block("sequence", depth, style.bare_leaves)
        return block("step", depth, style.leaves)

    def draw(depth, leaves):
        weights = COMPOUND if rng.random() < 0.3 * depth else leaves
        [kind] = rng.choices(list(weights), list(weights.values()))
        match kind:
            case "parallel":
                return node(kind, [branch(depth - 1) for _ in range(rng.randint(2, 3))])
            case "version":
                return node(kind, [block("sequence", depth - 1, leaves) for _ in range(2)])
            case "step":
                return block(kind, depth - 1, style.leaves)
            case "loop":
                return block(kind, depth - 1, leaves)
            case "ask":
                return node(kind) | draw_question(rng, may_fail=False)
        return node(kind)

    body = [node("effect"), *(draw(DEPTH, style.leaves) for _ in range(3))]
    return node("agent", body) | {"queue": "keeping"}


def add_queues(program, seed):
    """Let some nodes pass through a queue of the program's own, with `call_through`."""
    rng = random.Random(f"{seed}-queues")
    for node in walk(program):
        if node["kind"] != "agent" and rng.random() < QUEUED_SHARE:
            node["queued"] = True


def walk(node):
    """Yield a node and all nodes below it, including those of sub-agents."""
    yield node
    for child in node["children"]:
        yield from walk(child)


def walk_own(node):
    """Yield a node and those below it that the same agent runs."""
    yield node
    for child in node["children"]:
        if child["kind"] != "agent":
            yield from walk_own(child)

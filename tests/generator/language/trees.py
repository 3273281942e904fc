"""Generate correct trees of agents. Each `agent` node is a job, and the child of the node that waits for it.

Nothing forces the outcome of a race, a timeout or a gather. Such a node makes a *choice*, and then has its `follow`:
a step, a step whose identity includes the choice, or a wait for an approval.

Any job may fail or be cancelled. A program must therefore keep to these rules of the reference:

- A step's error is final once another step has followed it. So a step or a gather in a parallel branch catches the
  failure of its sub-agents. Elsewhere, the lead can fail, and a retry reopens them.
- A race between threads is decided in a step.
- Without `pause_after`, no step, `accept` or timeout waits for jobs beside a `receive` or an `ask`.
- A gather raises by default, so its lead catches that or passes `need="all"` if a member is doomed.
- A routine that has swallowed a model's outage calls a step or another model next, unless the outage ends.
"""

import random
from dataclasses import dataclass, field, replace
from itertools import count

from tests.generator.language.programs import NEVER_SECONDS, draw_question, may_time_out, walk

DEPTH = 3  # the levels of agents below the root
NESTING = 2  # the levels of compound nodes in one agent

RECEIVING = {"ask", "receive", "receive-any", "timer", "consultation"}
BLOCKING = {"timeout", "race", "tool"}
DELEGATING = {
    "call": 4,  # catches the failure only if the sub-agent is doomed
    "shared": 2,  # a send with the same key as the other such calls of the tree, so one job serves them all
    "sub-agents": 12,  # a gather
    "timeout": 7,
    "race": 9,
    "consultation": 5,  # a gather whose members ask their lead, which answers in a parallel branch
    "review": 6,  # two parallel calls, a step and a `raise`
}
COMPOUND = {
    "parallel": 6,
    "step": 3,
    "tool": 2,  # catches the failure of its sub-agents
    "run": 2,  # runs its children in a child run
    "loop": 1,
}
# A number is that of the attempts which raise. The next two last until the operator has repaired the service, and
# "fatal" is not retryable. The outage of a doomed agent is "permanent".
OUTAGES = [1, 2, 3, "lasting", "lasting", "fatal"]
AFTER_RACE = ["leave", "cancel", "collect", "collect-in-step", "collect-first"]  # what the lead does about the loser
AFTER_TIMEOUT = ["leave", "collect", "wait-on"]
PLAIN_GATHER = {
    "need": None,
    "needs_all": False,  # whether it passes need="all", instead of no `need`
    "accept": None,  # or "plain" or "step"
    "rejected": [],  # the IDs of the agents whose results `accept` rejects
    "seconds": None,
    "returns_errors": False,
    "is_named": False,
    "catches": True,  # whether the lead goes on if the gather fails
}
FLAGS = ["in_step", "need", "needs_all", "returns_errors", "is_named", "catches", "is_doomed", "is_shared"]
FLAGS += ["streams"]


@dataclass(frozen=True)
class Place:
    """What the nodes at one place in a tree may do.

    Attributes:
        depth: The levels of agents that may follow.
        pauses: Whether the agent's queue has `pause_after`.
        raises: Whether the agent's own code raises somewhere.
        is_parallel: Whether another branch of the routine may start a step meanwhile.
        is_in_step: Whether a step surrounds it.
        excluded: The kinds of node that would be incorrect here.
    """

    depth: int
    pauses: bool = True
    raises: bool = False
    nesting: int = NESTING
    is_parallel: bool = False
    is_in_step: bool = False
    excluded: frozenset[str] = frozenset()

    def without(self, *kinds):
        return replace(self, excluded=self.excluded | set(kinds))


def raises_by_default(gather):
    """Return whether a gather has none of the options that let it go on without a failed agent."""
    return not any(gather[option] for option in ("need", "needs_all", "accept", "returns_errors"))


def generate_tree(style, seed, *, has_threads):
    """Return a root agent. It ends with an approval and a step, so it replays each of its choices."""
    return _Generator(style, seed, has_threads).root()


class _Generator:
    def __init__(self, style, seed, has_threads):
        self._leaves = style.leaves
        self._has_threads = has_threads
        self._rng = random.Random(seed)
        self._ids = count()
        self._agents_left = self._rng.randint(3, 9)
        self._shared = self._job([self._node("paid")], "pausing", is_shared=True)

    def root(self):
        root = self._agent(Place(DEPTH + 1), self._pick({"pausing": 2, "keeping": 1}), is_root=True)
        root["children"] += [self._node("receive"), self._node("paid")]
        return root

    def _node(self, kind, children=(), **options):
        return {"kind": kind, "id": f"n{next(self._ids)}", "children": list(children), **options}

    def _job(self, body, queue, *, is_doomed=False, is_shared=False):
        return self._node("agent", body, queue=queue, is_doomed=is_doomed, is_shared=is_shared)

    def _pick(self, weights):
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def _chance(self, probability):
        return self._rng.random() < probability

    # ------------------------------------------------------------------ agents

    def _agent(self, lead, queue=None, *, is_doomed=False, is_root=False):
        queue = queue or self._pick({"pausing": 5, "keeping": 3, "partitioned": 1})
        self._agents_left -= 1
        # A lead would hold back its own sub-agents in their partition.
        is_leaf = not is_root and (queue == "partitioned" or self._chance(0.5))
        raises = is_doomed or self._chance(0.5)
        place = Place(0 if is_leaf else lead.depth - 1, pauses=queue in ("pausing", "expiring"), raises=raises)
        place = place.without(*lead.excluded & {"shared"}, *(() if raises else ("raise", "review")))
        body = self._block(place, 3 if is_root else 2)
        if is_doomed:
            body.append(self._node("raise", outage="permanent"))
        elif not raises and self._chance(0.15):
            body += [self._node("receive"), self._node("step", [self._raise()])]
        # Last, because an error after it could make the job try another version.
        if not is_doomed and self._chance(0.1):
            body.append(self._node("job-version", [self._node("paid"), self._node("paid")], follow="step"))
            body.insert(0, self._node("paid"))  # the first record fixes the version
        elif not (is_doomed or is_root) and self._chance(0.15):
            body.append(self._node("flaky-model"))  # only its first call gets status 503, which it swallows
        return self._job(body, queue, is_doomed=is_doomed)

    def _block(self, place, longest=2):
        return [self._draw(place) for _ in range(self._rng.randint(1, longest))]

    def _draw(self, place):
        weights = self._leaves | {"start-time": 1, "raise": 6}
        if place.excluded.isdisjoint({"raise", "step"}):
            weights["flaky-step"] = 3
        if place.depth and self._agents_left > 0:
            weights |= DELEGATING | (COMPOUND if place.nesting else {})
        kind = self._pick({kind: weight for kind, weight in weights.items() if kind not in place.excluded})
        if kind in COMPOUND:
            return self._compound(kind, replace(place, nesting=place.nesting - 1))
        match kind:
            case "call":
                return self._node(kind, [self._agent(place, is_doomed=self._chance(0.3))])
            case "shared":
                return self._node("call", [self._shared])
            case "sub-agents":
                return self._gather(place)
            case "consultation":
                return self._consultation(place)
            case "timeout" | "race":
                return self._contest(kind, place)
            case "review":
                calls = [self._node("call", [self._agent(place)]) for _ in range(2)]
                return self._node("sequence", [self._node("parallel", calls), self._node("paid"), self._raise()])
            case "raise":
                return self._raise()
            case "flaky-step":
                return self._node("step", [self._node("flaky-model")])
            case "down-model":
                return self._node("sequence", [self._node(kind), self._node(self._rng.choice(["paid", "model"]))])
            case "ask":
                return self._node(kind, **draw_question(self._rng, may_fail=place.raises))
            case "start-time":
                return self._node(kind, follow=self._follow(place))
        return self._node(kind)

    def _raise(self):
        return self._node("raise", outage=self._rng.choice(OUTAGES))

    def _follow(self, place):
        return self._pick({"step": 2, "keyed-step": 1, "wait": 0 if "receive" in place.excluded else 2})

    # ------------------------------------------------------------------ compound nodes

    def _compound(self, kind, place):
        match kind:
            case "parallel":
                place = replace(place, is_parallel=True).without("step")
                if place.is_in_step:
                    place = place.without("raise", "review")  # the step would raise before the end of its replay
                if not place.pauses and place.excluded.isdisjoint({"receive", "race"}):
                    place = place.without(*self._rng.choice([RECEIVING, BLOCKING]))
                return self._node(kind, [self._node("sequence", self._block(place)) for _ in range(2)])
            case "step":
                return self._node(kind, self._block(replace(place, is_in_step=True)))
            case "tool":
                return self._tool(place, self._block)
            case "run":
                return self._node(kind, self._block(place.without("shared")))  # each run would have its own
        return self._node(kind, self._block(place, 1))

    def _tool(self, place, block):
        """It has no parallel branches, because it would return without their waits after a failure."""
        in_step = self._chance(0.5)
        inner = replace(place, is_parallel=False, is_in_step=in_step or place.is_in_step)
        inner = inner.without("parallel", "raise", "review")
        return self._node("tool", block(inner), in_step=in_step, follow=self._follow(place))

    # ------------------------------------------------------------------ choices

    def _contest(self, kind, place):
        """Return a race or a timeout."""
        in_step = (kind == "race" and self._has_threads) or self._chance(0.15)
        options = {"in_step": in_step, "follow": self._follow(place)}
        if kind == "race":
            agents = [self._agent(place), self._agent(place)]
            node = self._node(kind, agents, then=self._rng.choice(AFTER_RACE), **options)
        else:
            seconds = self._rng.choice([0, 0.3, 0.3, 3, NEVER_SECONDS])
            then = self._rng.choice(AFTER_TIMEOUT)
            node = self._node(kind, [self._agent(place)], then=then, seconds=seconds, **options)
        can_fail_in_step = in_step or node["then"] == "collect-in-step"
        return self._tool(place, lambda _: [node]) if place.is_parallel and can_fail_in_step else node

    def _gather(self, place):
        may_block = "race" not in place.excluded
        queue = self._pick({"pausing": 5, "keeping": 3, "partitioned": 1, "expiring": 1})
        agents = [self._agent(place, queue, is_doomed=self._chance(0.12)) for _ in range(self._rng.randint(1, 3))]
        accept = self._pick({None: 4, "plain": 1, "step": 3}) if may_block else None
        rejected = [agent["id"] for agent in agents[1:] if accept and self._chance(0.3)]
        good = [agent for agent in agents if not agent["is_doomed"] and agent["id"] not in rejected]
        catches = place.is_parallel or self._chance(0.3)
        most = len(agents) if catches else len(good)
        need = self._rng.randint(1, most) if most and self._chance(0.55) else None
        must_omit = not catches and any(agent["is_doomed"] for agent in agents)
        options = {
            "need": need,
            "needs_all": need is None and (must_omit or self._chance(0.2)),
            "accept": accept,
            "rejected": rejected,
            "seconds": self._rng.choice([None, None, NEVER_SECONDS, NEVER_SECONDS, 2]) if may_block else None,
            "returns_errors": need is None and self._chance(0.3),
            "is_named": self._chance(0.1),
            "catches": catches,
        }
        if queue != "partitioned" and self._chance(0.3):
            agents[0]["children"][:0] = self._setback()
        return self._node("sub-agents", agents, follow=self._follow(place), **PLAIN_GATHER | options)

    def _setback(self):
        """Return nodes that go on without a failed or a slow helper, which a later cancellation or retry then meets."""
        helper = self._agent(Place(1), "pausing", is_doomed=self._chance(0.5))
        if helper["is_doomed"]:
            return [self._node("call", [helper]), self._node("receive")]
        helper["children"].insert(0, self._node("receive"))
        return [self._node("sub-agents", [helper], follow="step", **PLAIN_GATHER | {"seconds": 0.3})]

    def _consultation(self, place):
        queue = self._pick({"pausing": 2, "keeping": 1})
        agents = [self._agent(place, queue) for _ in range(self._rng.randint(1, 2))]
        may_raise = "raise" not in place.excluded and not place.is_in_step
        options = {
            "need": self._rng.choice([None, len(agents)]),
            "outage": self._rng.choice(OUTAGES) if may_raise and self._chance(0.7) else None,
            "escalates": self._chance(0.5),  # whether the lead calls `ask` before each of its answers
            "notify": None,
        }
        return self._node("consultation", agents, follow=self._follow(place), **PLAIN_GATHER | options)


@dataclass(frozen=True)
class Member:
    """An agent's position in its tree.

    Attributes:
        leads: The IDs of the agents above it, from the root down.
        is_private: Whether only unnamed gathers lie above it, so that it is cancelled with the root.
        caller: The node of its lead that waits for it.
    """

    agent: dict
    leads: tuple[str, ...] = ()
    is_private: bool = True
    caller: dict = field(default_factory=dict)


def members_of(root):
    """Return the agents of a program by their IDs."""
    members = {root["id"]: Member(root)}

    def visit(node, lead):
        for child in node["children"]:
            if child["kind"] == "agent":
                is_private = lead.is_private and node["kind"] in ("sub-agents", "consultation") and not node["is_named"]
                leads = (*lead.leads, lead.agent["id"])
                members[child["id"]] = Member(child, leads, is_private, node)
            visit(child, members.get(child["id"], lead))

    visit(root, members[root["id"]])
    return members


def shapes_of(root):
    """Yield the kind of each node, and each of its variants."""
    for node in walk(root):
        kind = node["kind"]
        yield kind
        for option in ("queue", "then", "follow", "accept", "outage", "notify"):
            if node.get(option):
                yield f"{kind} with {option}={node[option]}"
        for option in FLAGS:
            if node.get(option):
                yield f"{kind} with {option}"
        if node.get("part"):
            yield f"{node['part']} part"
        if node.get("escalates"):
            yield "consultation with ask"
        if kind == "ask" and may_time_out(node):
            yield "ask with a short timeout"
        if kind == "sub-agents" and raises_by_default(node):
            yield "sub-agents that raises by default"
        if kind == "sub-agents" and node["seconds"]:
            is_judged = node["need"] and node["accept"] == "step"
            yield "sub-agents with need, timeout and accept=step" if is_judged else "sub-agents with timeout"
        if kind == "sequence" and [child["kind"] for child in node["children"]] == ["parallel", "paid", "raise"]:
            yield "raise after parallel calls"

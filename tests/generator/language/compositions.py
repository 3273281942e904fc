"""Compose small programs freely from the constructs that a handler can use, and keep those that obey the `rules`.

`trees` draws large programs that are correct by construction, and therefore avoids many neighbourhoods. Here any
construct can meet any other, such as an error beside a question. The same grammar is enumerated and drawn from.

A *term* is a construct in the `notation`, with a term in each hole. Its size is the sum of its constructs' sizes. A
construct has size 1 unless it is a variant of another. Each program begins with a `draft`, from which its operator can
retry it, and an enumerated one ends with an approval, so that it replays everything.
"""

import random
from functools import cache
from itertools import pairwise, product

from tests.generator.language.notation import read
from tests.generator.language.programs import walk
from tests.generator.language.rules import broken_rules

HOLE = "{}"
# Each construct, with its size.
LEAVES = {
    "effect()": 1,
    "effect(takes=2)": 1,
    "model()": 1,
    "ask()": 1,
    "raise_()": 1,
    "flaky_effect()": 1,
    "approval()": 2,
    "ask(notify='notify')": 2,
    "ask(seconds=2)": 2,
    "call(agent(effect(takes=2)))": 2,
    "call(agent(raise_(outage='fatal')))": 2,
    "delay()": 2,
    "delay(is_first_only=True)": 2,
    "flaky_effect(takes=2)": 2,
    "model(takes=2)": 2,
    "once()": 2,
    "paid()": 2,
    "raise_(outage=1)": 2,
    "raise_(outage='fatal')": 2,
    "raise_(outage='later')": 2,
    "raise_(outage='listed')": 3,
    "sleep()": 3,
    "stream()": 2,
    "take()": 3,
    "timer()": 2,
    "timer(closes=True)": 3,
    "tool_stream()": 2,
    "race(agent(effect(takes=5)), agent(effect()))": 2,
    "race(agent(effect(takes=5)), agent(effect()), in_step=True)": 2,
    "race(agent(effect(takes=5), turns=2), agent(effect()), then='collect-first')": 2,
}
# What a handler can do with the job of the nearest `send`.
HANDLE_USES = ["retry()", "result()", "result(in_step=True)", "result(seconds=1)", "result(seconds=1, in_step=True)"]
OPERATORS = {
    "sequence({}, {})": 1,
    "parallel({}, {})": 0,
    "parallel({}, {}, is_group=True)": 0,
    "step({})": 1,
    "step({}, attempts=8)": 1,
    "step({}, identity='key')": 3,
    "step({}, identity='ignore')": 3,
    "catch(step({}))": 1,
    "catch({})": 2,
    "clean_up({})": 1,
    "clean_up({}, when='except')": 2,
    "own_timeout({})": 1,
    "own_timeout({}, in_step=True)": 1,
    "run({}, is_keyless=True)": 1,
    "run({})": 2,
    "limited({})": 1,
    "limited({}, by='queue')": 1,
    "limited({}, by='quota')": 3,
    "loop({})": 2,
    "call(agent({}))": 1,
    "sub_agents(agent({}))": 1,
    "sub_agents(agent({}), agent({}), need=1)": 1,
    "sub_agents(agent({}), seconds=0.3)": 1,
    "sub_agents(agent({}), seconds=2)": 2,
    "sub_agents(agent({}), agent({}), has_progress=True)": 3,
    "send(agent({}), {})": 1,
    "send(agent({}), {}, {})": 1,
    "race(agent({}), agent({}))": 1,
    "race(agent({}), agent({}), in_step=True)": 1,
    "race(agent({}), agent({}), then='cancel')": 2,
    "race(agent({}), agent({}), then='cancel-job', in_step=True)": 3,
    "race(agent({}), agent({}), then='collect', in_step=True)": 2,
    "race(agent({}), agent({}), then='collect-first')": 2,
    "race(agent({}, turns=2), agent({}), then='collect-first')": 2,
}
SYMMETRIC = ("parallel", "sub_agents")
# The last node of a random program, with the weights. The first two make it replay everything, but an approval would
# also wake a job that is stuck.
ENDINGS = {"approval()": 5, "raise_(outage='fatal')": 2, "effect()": 2}
# Most random programs have one of these among their leaves.
FAILURES = ["raise_()", "raise_(outage='fatal')", "flaky_effect()", "call(agent(raise_(outage='fatal')))"]
# Most leaves in these places are one of these. To its lead, a sub-agent differs only in how and when it ends.
TYPICAL_LEAVES = {"send": HANDLE_USES, "sub-agent": ["effect()", "effect(takes=2)", "ask()", "raise_(outage='fatal')"]}
LEAVES_DRAWN = (2, 3, 3, 4, 4, 5, 6)  # in a random program
QUEUES = {"pausing": 6, "shipped": 2, "pooled": 1}
# A branch can fail while another waits. Most such programs are too large for the enumeration by size.
AROUND_FAILURES = ["{}", "step({})", "step({}, attempts=8)", "catch(step({}))", "step(step({}), attempts=8)"]
WAITING_BRANCHES = [
    "step(ask())",
    "call(agent(ask()))",
    "step(call(agent(effect(takes=20))))",
    "sub_agents(agent(ask()))",
    "sub_agents(agent(effect(takes=20)))",
    "step(sub_agents(agent(effect(takes=20)), seconds=10))",
]
FAILING_BRANCHES = [*FAILURES, "flaky_effect(takes=2)", "raise_(outage='later')"]
TAKES = [0.3, 0.7, 1.5]  # seconds around `pause_after` and the program's own timeout


def frame(term, ending="approval()"):
    return f"agent(draft(), {term}, {ending})"


def enumerate_programs(size, mode):
    """Return each correct program of this size, in the `notation`."""
    programs = map(frame, _terms(size, None))
    return [text for text in programs if not broken_rules(read(text), mode)]


def enumerate_failures_beside_waits(mode):
    """Return each correct program in which a branch fails beside one that waits. No approval wakes it afterwards."""
    operators = [each for each in OPERATORS if each.startswith("parallel")]
    choices = product(AROUND_FAILURES, operators, WAITING_BRANCHES, FAILING_BRANCHES)
    programs = (frame(around.format(operator.format(*pair)), "effect()") for around, operator, *pair in choices)
    return [text for text in programs if not broken_rules(read(text), mode)]


@cache
def _terms(size, place):
    terms = [leaf for leaf, own in LEAVES.items() if own == size]
    terms += HANDLE_USES if place == "send" and size == 1 else []
    for operator, own in OPERATORS.items():
        holes = _holes(operator, place)
        for sizes in product(range(1, size + 1), repeat=len(holes)):
            if own + sum(sizes) == size:
                fillings = product(*map(_terms, sizes, holes, strict=False))
                terms += [operator.format(*each) for each in fillings if _is_canonical(operator, each)]
    return terms


def _holes(operator, place):
    """Return the place of each hole: "sub-agent" for a whole handler, "send" below that node, or else None."""
    inner = "send" if place == "send" or operator.startswith("send") else None
    return ["sub-agent" if text.endswith("agent(") else inner for text in operator.split(HOLE)[:-1]]


def _is_canonical(operator, terms):
    """Of several terms that mean the same, keep one."""
    if operator.startswith("sequence"):
        return not terms[0].startswith("sequence")
    if operator.startswith("send"):
        return all("result(" in term or "retry(" in term for term in terms[1:])
    return not operator.startswith(SYMMETRIC) or list(terms) == sorted(terms)


def draw_composition(seed, mode):
    """Return a correct program. Each seed uses only a few constructs, so that the rare ones also meet each other."""
    rng = random.Random(seed)
    while True:
        leaves = [*_sample(rng, LEAVES, rng.randint(1, 4)), rng.choice([*FAILURES, "effect()"])]
        operators = ["sequence({}, {})", "parallel({}, {})", *_sample(rng, OPERATORS, rng.randint(1, 3))]
        term = _draw(rng, leaves, operators, rng.choice(LEAVES_DRAWN), place=None)
        program = read(frame(term, pick(rng, ENDINGS)))
        if not broken_rules(program, mode):
            program["queue"] = pick(rng, QUEUES)
            return vary_durations(rng, program)


def vary_durations(rng, program):
    for node in walk(program):
        if node["kind"] in ("effect", "flaky-effect", "model") and rng.random() < 0.3:
            node["takes"] = rng.choice(TAKES)
    return program


def pick(rng, weights):
    return rng.choices(list(weights), list(weights.values()))[0]


def _sample(rng, sizes, count):
    return rng.choices(list(sizes), [1 / max(size, 1) ** 2 for size in sizes.values()], k=count)


def _draw(rng, leaves, operators, count, place):
    """Return a term with `count` leaves."""
    operator = rng.choice(operators)
    holes = _holes(operator, place)
    if len(holes) > count or (count == 1 and rng.random() < 0.4):
        return rng.choice(TYPICAL_LEAVES[place] if place in TYPICAL_LEAVES and rng.random() < 0.7 else leaves)
    if len(holes) == 1:  # a construct around itself adds little
        operators = [each for each in operators if each != operator or rng.random() < 0.3]
    cuts = [0, *sorted(rng.sample(range(1, count), len(holes) - 1)), count]
    counts = [end - start for start, end in pairwise(cuts)]
    return operator.format(*(_draw(rng, leaves, operators, *each) for each in zip(counts, holes, strict=True)))

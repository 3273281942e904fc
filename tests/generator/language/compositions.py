"""Compose small programs freely from the constructs that a handler can use, and keep those that obey the `rules`.

`trees` draws large programs that are correct by construction, and therefore avoids many neighbourhoods. Here any
construct can meet any other, such as an error beside a question. The same grammar is enumerated and drawn from.

A *term* is a construct in the `notation`, with a term in each hole. Its size is the sum of its constructs' sizes. A
construct has size 1 unless it is a variant of another. Each program begins with a `draft`, from which its operator can
retry it, and ends with an approval, so that it replays everything.
"""

import random
from functools import cache
from itertools import product

from tests.generator.language.notation import read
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
    "delay()": 2,
    "delay(is_first_only=True)": 2,
    "flaky_effect(takes=2)": 2,
    "model(takes=2)": 2,
    "once()": 2,
    "paid()": 2,
    "raise_(outage=1)": 2,
    "raise_(outage='fatal')": 2,
    "raise_(outage='later')": 2,
    "stream()": 2,
    "timer()": 2,
}
# The waits for the job of the nearest `send`.
RESULTS = ["result()", "result(in_step=True)", "result(seconds=1)", "result(seconds=1, in_step=True)"]
OPERATORS = {
    "sequence({}, {})": 0,
    "parallel({}, {})": 0,
    "parallel({}, {}, is_group=True)": 1,
    "step({})": 1,
    "step({}, attempts=8)": 1,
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
    "loop({})": 2,
    "call(agent({}))": 1,
    "sub_agents(agent({}))": 1,
    "sub_agents(agent({}), agent({}), need=1)": 1,
    "sub_agents(agent({}), seconds=2)": 2,
    "send(agent({}), {})": 0,
    "race(agent({}), agent({}))": 1,
    "race(agent({}), agent({}), in_step=True)": 1,
    "race(agent({}), agent({}), then='cancel')": 2,
    "race(agent({}), agent({}), then='collect', in_step=True)": 2,
    "race(agent({}), agent({}), then='collect-first')": 2,
    "race(agent({}, turns=2), agent({}), then='collect-first')": 2,
}
SYMMETRIC = {"parallel({}, {}, is_group=True)", "sub_agents(agent({}), agent({}), need=1)"}
LEAVES_DRAWN = (2, 3, 3, 4, 4, 5, 6)  # in a random program
QUEUES = {"pausing": 4, "shipped": 1}


def frame(term):
    return f"agent(draft(), {term}, approval())"


def enumerate_programs(size, mode):
    """Return each correct program of this size, in the `notation`."""
    programs = map(frame, _terms(size, False))
    return [text for text in programs if not broken_rules(read(text), mode)]


@cache
def _terms(size, has_handle):
    terms = [leaf for leaf, own in LEAVES.items() if own == size]
    terms += RESULTS if has_handle and size == 1 else []
    for operator, own in OPERATORS.items():
        holes = _holes(operator, has_handle)
        for sizes in product(range(1, size + 1), repeat=len(holes)):
            if own + sum(sizes) == size:
                fillings = product(*map(_terms, sizes, holes))
                terms += [operator.format(*each) for each in fillings if _is_canonical(operator, each)]
    return terms


def _holes(operator, has_handle):
    """Return for each hole whether its term can wait for the job of a `send`."""
    before = operator.split(HOLE)[:-1]
    return [not text.endswith("agent(") and (has_handle or operator.startswith("send")) for text in before]


def _is_canonical(operator, terms):
    """Of several terms that mean the same, keep one."""
    if operator.startswith("sequence"):
        return not terms[0].startswith("sequence")
    if operator.startswith("send"):
        return "result(" in terms[1]
    return operator not in SYMMETRIC or terms[0] <= terms[1]


def draw_composition(seed, mode):
    """Return a correct program. Each seed uses only a few constructs, so that the rare ones also meet each other."""
    rng = random.Random(seed)
    while True:
        leaves = _sample(rng, LEAVES, rng.randint(2, 5))
        operators = ["sequence({}, {})", "parallel({}, {})", *_sample(rng, OPERATORS, rng.randint(1, 3))]
        text = frame(_draw(rng, leaves, operators, rng.choice(LEAVES_DRAWN), has_handle=False))
        program = read(text)
        if not broken_rules(program, mode):
            [program["queue"]] = rng.choices(list(QUEUES), list(QUEUES.values()))
            return program


def _sample(rng, sizes, count):
    return rng.choices(list(sizes), [1 / max(size, 1) for size in sizes.values()], k=count)


def _draw(rng, leaves, operators, count, has_handle):
    """Return a term with `count` leaves."""
    operator = rng.choice(operators)
    holes = _holes(operator, has_handle)
    if len(holes) > count or (count == 1 and rng.random() < 0.4):
        return rng.choice(RESULTS if has_handle and rng.random() < 0.7 else leaves)
    if len(holes) == 1:  # a construct around itself adds little
        operators = [each for each in operators if each != operator or rng.random() < 0.3]
        counts = [count]
    else:
        first = rng.randint(1, count - 1)
        counts = [first, count - first]
    return operator.format(*(_draw(rng, leaves, operators, *each) for each in zip(counts, holes, strict=True)))

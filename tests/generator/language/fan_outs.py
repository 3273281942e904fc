"""Draw programs around one fan-out, in which branches fail beside others that work or wait, often under a limiter.

Such a fault needs one way to join the branches, one kind of neighbour and one treatment of the error at once, which
`compositions` rarely draws. Here each of those is a choice of its own.
"""

import random

from tests.generator.language.compositions import ENDINGS, QUEUES, frame, pick, vary_durations
from tests.generator.language.notation import read
from tests.generator.language.rules import broken_rules

LATER_STEP = "sequence(effect(takes=0.7), effect())"
# Each choice, with its weight.
AROUND = {
    "{}": 5,
    "catch({})": 4,
    "saga({})": 1,
    "step({})": 1,
    "step({}, attempts=8)": 1,
    "catch(step({}))": 1,
}
JOINS = {"": 2, ", is_group=True": 3, ", settles=True": 3}
LIMITERS = {"": 7, ", permits=1": 2, ", permits=2": 4, ", permits=2, is_unordered=True": 1}
OTHERS = {
    "effect()": 2,
    "model()": 1,
    "paid()": 1,
    "tool_stream()": 1,
    LATER_STEP: 4,
    "sequence(delay(varies=True), effect())": 1,
    "sequence(effect(), delay(varies=True), model())": 1,
    "step(sequence(model(), effect()))": 1,
    "ask()": 3,
    "step(ask())": 2,
    "call(agent(effect()))": 1,
}
FAILING = {
    "flaky_effect()": 3,
    "step(flaky_effect())": 3,
    "step(sequence(effect(), flaky_effect()))": 1,
    "step(raise_())": 1,
    "raise_()": 1,
    "call(agent(raise_(outage='fatal')))": 1,
}
# A branch that undoes its work after an error. With the default `follow`, its last step is that of a `finally` block.
SAGAS = {"saga({})": 2, "saga({}, follow='keyed-step')": 2, "step(saga({}))": 1}
PAYMENTS = {
    "flaky_effect()": 2,
    "call(agent(raise_(outage='fatal'), effect()))": 4,
    "step(call(agent(raise_(outage='fatal'), effect())))": 1,
    "sub_agents(agent(raise_(outage='fatal'), effect()))": 1,
}
SAGA_SHARE = 0.25  # of the failing branches
OTHER_COUNTS = {1: 1, 2: 3, 3: 2}
FAILING_COUNTS = {0: 1, 1: 6, 2: 2}


def draw_fan_out(seed, mode):
    """Return a correct program. Only its branches are drawn again, so that the rules do not skew the other choices."""
    rng = random.Random(f"{seed}-fan-out")
    around = pick(rng, AROUND)
    join = pick(rng, JOINS)
    limiter = pick(rng, LIMITERS)
    while True:
        branches = [pick(rng, OTHERS) for _ in range(pick(rng, OTHER_COUNTS) + bool(limiter))]
        branches += [_draw_failing(rng) for _ in range(pick(rng, FAILING_COUNTS))]
        rng.shuffle(branches)
        program = read(frame(around.format(f"parallel({', '.join(branches)}{join}{limiter})"), pick(rng, ENDINGS)))
        if not broken_rules(program, mode):
            program["queue"] = pick(rng, QUEUES)
            return vary_durations(rng, program)


def enumerate_failures_beside_work(mode):
    """Return the programs in which each failing branch meets each join, and another branch starts a later step."""
    terms = (f"parallel({branch}, {LATER_STEP}{join})" for branch in FAILING for join in JOINS)
    programs = (f"agent({term})" for term in terms)
    return [program for program in programs if not broken_rules(read(program), mode)]


def _draw_failing(rng):
    if rng.random() < SAGA_SHARE:
        return pick(rng, SAGAS).format(f"effect(), {pick(rng, PAYMENTS)}")
    return pick(rng, FAILING)

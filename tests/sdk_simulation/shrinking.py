"""Find the smallest scenario that still fails in the same way."""

import re
from dataclasses import replace
from itertools import islice

from tests.generator.language.notation import defaults_of, options_of, read, write
from tests.generator.language.rules import broken_rules

SEEDS_TRIED = 3  # besides the scenario's own, because a smaller program has another schedule
RUNS_MAX = 1000
# The children of these nodes have roles, so none can be removed.
FIXED_CHILDREN = {"call", "race", "timeout", "version", "job-version"}
# A program could be wrong without these options.
KEPT_OPTIONS = {"is_doomed", "is_shared", "in_step", "catches", "need", "needs_all", "accept", "outage"}


def symptom_of(problem):
    """Return a problem without what a smaller program would change: its IDs, tags, quotations and numbers."""
    text = re.sub(r"\b[a-z]{3}_\w+|\b(n|shared)\d+(\.\w+)*|'[^']*'|\d+", "…", problem.partition("\n")[0])
    return text[:120]


def shrink(simulator, scenario, outcome):
    """Return a smaller scenario and its outcome, or the given ones."""
    symptom = symptom_of(outcome.problems[0])
    runs = 0
    while True:
        for candidate, result in simulator.run_all(islice(_candidates(scenario, outcome), max(RUNS_MAX - runs, 0))):
            runs += 1
            if symptom in map(symptom_of, result.problems):
                scenario = candidate
                outcome = result
                break
        else:
            return scenario, outcome


def _candidates(scenario, outcome):
    """Yield smaller scenarios. First come those that keep the schedule's seed and the incidents' requests."""
    incidents = scenario.incidents
    smaller = [replace(scenario, incidents=incidents[:at] + incidents[at + 1 :]) for at in range(len(incidents))]
    program = read(scenario.program)
    allowed = broken_rules(program, scenario.mode)
    texts = sorted(dict.fromkeys(map(write, _simplified(program))), key=len)
    texts = [text for text in texts if broken_rules(read(text), scenario.mode) <= allowed]
    smaller += [replace(scenario, program=text) for text in texts]
    yield from smaller
    if scenario.seed:
        yield from _at_each_request(replace(scenario, seed=0), outcome)
    for candidate in smaller:
        yield from _at_each_request(candidate, outcome)
        if scenario.seed:
            yield from (replace(candidate, seed=seed) for seed in range(1, 1 + SEEDS_TRIED))


def _at_each_request(scenario, outcome):
    """Yield a scenario with its only incident at each request, or as it is if it has none or several."""
    if len(scenario.incidents) != 1:
        yield scenario
        return
    [(number, kind)] = scenario.incidents
    for each in range(min(number + 5, outcome.requests), 0, -1):
        yield replace(scenario, incidents=((each, kind),))


def _simplified(node):
    """Yield the variants of a node that lack one node or one option."""
    children = node["children"]
    for name in sorted(options_of(node).keys() - KEPT_OPTIONS):
        yield node | {name: defaults_of(node["kind"])[name]}
    for at, child in enumerate(children):
        before = children[:at]
        after = children[at + 1 :]
        if _is_removable(node, child):
            yield node | {"children": before + after}
        own = [each for each in child["children"] if each["kind"] != "agent"]
        if child["kind"] != "agent":
            is_block = node["kind"] not in ("parallel", *FIXED_CHILDREN)
            if own and is_block:
                yield node | {"children": before + own + after}
            replacements = [*own, *([read("effect()")] if child["children"] else [])]
            yield from (node | {"children": [*before, each, *after]} for each in replacements)
        if not child.get("is_shared"):
            yield from (node | {"children": [*before, each, *after]} for each in _simplified(child))


def _is_removable(node, child):
    if node["kind"] in FIXED_CHILDREN or len(node["children"]) == 1 or child.get("outage") == "permanent":
        return False
    if child["kind"] == "agent":
        has_spare = len(node["children"]) > (node.get("need") or 0) and not node.get("rejected")
        return node["kind"] != "send" and has_spare
    return True

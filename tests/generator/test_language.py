"""The notation, the rules and the printed source of generated programs."""

from functools import cache

import pytest

from tests.generator.language.notation import defaults_of, options_of, read, write
from tests.generator.language.programs import STYLES, walk
from tests.generator.language.rules import broken_rules
from tests.generator.language.source import source_of
from tests.generator.traces import draw_program

SEEDS = range(24)
EXAMPLE = "agent(draft(), parallel(ask(seconds=2), step(raise_(), attempts=8)), call(agent(model(takes=2))))"
ASYNC_SOURCE = """\
@runstate.agent("n0", pause_after=0.5)
async def n0(task):
    await draft_step("n1")
    @runstate.step(attempts=8)
    async def n4():
        if is_first_time("n5"):
            raise OutageError
    await asyncio.gather(runstate.aask("n3", timeout=2), n4())  # n2
    await n7.acall(task)  # n6


@runstate.agent("n7", pause_after=0.5)
async def n7(task):
    await model("n8")  # takes=2
"""
# The beginning of a rule, a term that breaks it in a worker with threads, and a similar term that is correct.
RULES = [
    ("Only a job that was sent", "result()", "send(agent(effect()), result())"),
    ("Decide a race", "race(agent(ask()), agent(ask()))", "race(agent(ask()), agent(ask()), in_step=True)"),
    ("Do not hold a slot", "limited(ask())", "limited(ask(), by='queue')"),
    ("Put work that runs beside a wait", "parallel(delay(), ask())", "parallel(step(delay()), ask())"),
    ("Limit a wait", "own_timeout(ask(), in_step=True)", "own_timeout(model(), in_step=True)"),
    ("Decide inside a step when to give up", "own_timeout(effect())", "own_timeout(effect(), in_step=True)"),
    ("Read changing facts", "catch(raise_())", "catch(step(raise_()))"),
    ("Nothing wins a race", "catch(parallel(ask(), model()))", "catch(parallel(ask(), model(), is_group=True))"),
    ("Do not hold a permit", "parallel(ask(), model(), permits=1)", "parallel(step(ask()), model(), permits=1)"),
    (
        "With one permit",
        "parallel(flaky_effect(), model(), permits=1, settles=True)",
        "parallel(flaky_effect(), model(), permits=1)",
    ),
    (
        "Raise in a step",
        "parallel(sequence(raise_(), effect()), model(), permits=2)",
        "parallel(step(raise_(), effect()), model(), permits=2)",
    ),
    ("Clean up in plain code", "clean_up(flaky_effect())", "catch(clean_up(flaky_effect()))"),
    ("Clean up in plain code after an error", "clean_up(call(agent(ask())))", "saga(call(agent(ask())))"),
]


@cache
def drawn(style, mode):
    return [draw_program(style, str(seed), mode) for seed in SEEDS]


@pytest.mark.parametrize("style", STYLES)
def test_a_program_is_read_as_it_was_written(style):
    for program in drawn(style, "async"):
        assert write(read(write(program))) == write(program)


def test_an_unknown_option_is_refused():
    with pytest.raises(ValueError, match="'step' has no option 'seconds'"):
        read("agent(step(effect(), seconds=2))")


@pytest.mark.parametrize(("rule", "wrong", "correct"), RULES, ids=[rule for rule, _, _ in RULES])
def test_a_rule_refuses_only_the_program_that_breaks_it(rule, wrong, correct):
    [broken] = broken_rules(read(f"agent({wrong})"), "threads")
    assert broken.startswith(rule)
    assert broken_rules(read(f"agent({correct})"), "threads") == set()


def test_the_source_of_a_program_shows_its_handlers():
    assert source_of(read(EXAMPLE), "async") == ASYNC_SOURCE


def test_the_source_for_typescript_says_that_it_is_python():
    comment, _, source = source_of(read(EXAMPLE), "typescript").partition("\n")
    assert comment.startswith("#")
    assert "async Python" in comment
    assert source == ASYNC_SOURCE


@pytest.mark.parametrize("mode", ["async", "threads"])
@pytest.mark.parametrize("style", STYLES)
def test_the_source_of_a_drawn_program_compiles(style, mode):
    for program in drawn(style, mode):
        source = source_of(program, mode)
        compile(source, write(program), "exec")
        assert mode == "async" or "async" not in source


def test_each_option_changes_the_source():
    drawn_options = set()
    shown = set()
    for node in (node for style in STYLES for program in drawn(style, "async") for node in walk(program)):
        for name in options_of(node):
            option = (node["kind"], name)
            drawn_options.add(option)
            if option not in shown and source_around(node) != source_around(without(node, name)):
                shown.add(option)
    assert drawn_options - shown == set()


def without(node, option):
    return node | {option: defaults_of(node["kind"])[option]}


def source_around(node):
    return source_of(read("agent()") | {"id": "root", "children": [node]}, "async")

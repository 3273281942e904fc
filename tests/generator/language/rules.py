"""The rules of the manual that a composed program must obey. A program that breaks one may fail by its own fault."""

from tests.generator.language.programs import walk_own

MESSAGE_WAITS = {"ask", "approval", "receive", "receive-any", "timer", "consultation"}
JOB_WAITS = {"call", "sub-agents", "race", "timeout", "result", "retry", "consultation", "child", "gather"}
WAITS = MESSAGE_WAITS | JOB_WAITS
RAISING = {"raise", "saga"}  # whose errors no record decides
ERRORS = RAISING | {"flaky-effect"}
CATCHING = {"catch", "saga"}


def broken_rules(program, mode):
    """Return the rules that a program breaks, each as a sentence. `mode` is the kind of worker."""
    return {rule for node, above in _with_ancestors(program, []) for rule in _broken_by(node, above, mode)}


def kinds_in(node):
    """Return the kinds of the nodes that one agent runs for a node."""
    return {each["kind"] for each in walk_own(node)}


def is_step(node):
    return node["kind"] == "step" or node.get("in_step", False)


def may_leave_branches(node):
    """Return whether a node can go on while work that it has started is still running."""
    goes_on = node["kind"] in CATCHING or node.get("attempts", 1) > 1
    return node["kind"] == "own-timeout" or (goes_on and "parallel" in kinds_in(node))


def outside_steps(node):
    """Yield the nodes below one that its own routine runs, including the steps themselves."""
    for child in node["children"]:
        if child["kind"] != "agent":
            yield child
            if not is_step(child):
                yield from outside_steps(child)


def _with_ancestors(node, above):
    """Yield each node with those around it in the same agent, from the outermost."""
    yield node, above
    for child in node["children"]:
        yield from _with_ancestors(child, [] if child["kind"] == "agent" else [*above, node])


def _broken_by(node, above, mode):
    around = {each["kind"] for each in above}
    inside = {kind for child in node["children"] if child["kind"] != "agent" for kind in kinds_in(child)}
    match node["kind"]:
        case "result" | "retry" if "send" not in around:
            yield "Only a job that was sent has a result."
        case "race" if mode == "threads" and not node["in_step"]:
            yield "Decide a race between threads inside a step."
        case "own-timeout":
            yield from _broken_by_timeout(node, inside, mode)
        case "catch" | "saga":
            yield from _broken_by_catch(node)
        case "clean-up":
            yield from _broken_by_clean_up(node, around, inside)
        case "limited":
            if inside & (JOB_WAITS | {"limited"}) or (node["by"] != "queue" and inside & MESSAGE_WAITS):
                yield "Do not hold a slot across a wait, which may need it."
        case "parallel":
            yield from _broken_by_branches(node, inside, mode)
            yield from _broken_by_late_branches(node, above, inside) if mode == "typescript" else ()
            yield from _broken_by_limiter(node, above, inside, mode) if node.get("permits") else ()


def _broken_by_branches(node, inside, mode):
    bare = list(outside_steps(node))
    if any(each["kind"] in ("delay", "sleep", "limited") for each in bare) and inside & MESSAGE_WAITS:
        yield "Put work that runs beside a wait in a step."
    if sum(each["kind"] == "limited" and each["by"] not in ("queue", "quota") for each in bare) > 1:
        yield "Take a slot that parallel branches share inside their steps."  # the cluster grants it in any order
    can_cancel = mode == "async" and node["is_group"] and inside & (ERRORS | JOB_WAITS)
    if can_cancel and any(each["kind"] == "clean-up" and each["when"] == "finally" for each in bare):
        yield "Clean up in plain code after a cancellation that a later attempt should not get."


def _broken_by_late_branches(node, above, inside):
    prompt = [branch for branch in node["children"] if not _begins_with_delay(branch)]
    outlasts_errors = any(_runs_all(each, "typescript") or each["kind"] in CATCHING for each in [*above, node])
    if len(prompt) < 2 and inside & (ERRORS | JOB_WAITS) and outlasts_errors:
        yield "In TypeScript, let two calls of a fan-out overlap, or its error is final."


def _begins_with_delay(node):
    return node["kind"] == "delay" or (node["kind"] == "sequence" and _begins_with_delay(node["children"][0]))


def _broken_by_limiter(node, above, inside, mode):
    """These keep a program from the two cases in which a limiter fails, whenever an attempt ends."""
    if any(each["kind"] in MESSAGE_WAITS for each in outside_steps(node)):
        yield "Do not hold a permit across a wait for a message."
    has_errors = inside & (ERRORS | JOB_WAITS)
    if node["permits"] == 1 and has_errors and any(_runs_all(each, mode) for each in [*above, node]):
        yield "With one permit, raise an error before the next branch begins."
    if any(
        each["kind"] in RAISING for branch in node["children"] if not is_step(branch) for each in outside_steps(branch)
    ):
        yield "Raise in a step under a limiter, or the calls after the error may take all permits in a replay."


def _runs_all(node, mode):
    """Return whether a node lets all its branches run before it raises."""
    return node["kind"] == "parallel" and (node["settles"] or (node["is_group"] and mode != "async"))


def _broken_by_timeout(node, inside, mode):
    if inside & WAITS:
        yield "Limit a wait with its own timeout, not with a timer around it."
    is_one_call = [child["kind"] for child in node["children"]] in (["effect"], ["paid"], ["model"], ["step"])
    if not (node["in_step"] or (mode == "async" and is_one_call)):
        yield "Decide inside a step when to give up, unless asyncio cancels a single call."


def _broken_by_catch(node):
    for each in outside_steps(node):
        if each["kind"] in RAISING:
            yield "Read changing facts in a step, such as whether a service is down."
        if each["kind"] != "parallel" or each["is_group"] or each["settles"]:
            continue
        if kinds_in(each) & WAITS:
            yield "Nothing wins a race against a wait, so do not go on without the branch that has one."
        if kinds_in(each) & ERRORS and any(inner["kind"] in ("delay", "sleep") for inner in outside_steps(each)):
            yield "Put work that runs beside a wait in a step."  # a branch that is left can meet any later wait


def _broken_by_clean_up(node, around, inside):
    """A step makes the error before it final, also that of a sub-agent."""
    if around & CATCHING:
        if any(each["kind"] in RAISING for each in outside_steps(node)):
            yield "Read changing facts in a step, such as whether a service is down."
    elif inside & (ERRORS | JOB_WAITS):
        yield "Clean up in plain code after an error that a later attempt should not get."

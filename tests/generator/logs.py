"""Decide which lines of a worker's log a correct program may cause."""

import re

from tests.generator.language.programs import walk_own
from tests.generator.language.rules import is_step, kinds_in, may_leave_branches

# The errors of a tree: an outage, a cap, a cancelled sub-agent, a swallowed model error, or a kill in the last attempt.
# The log cuts off the first error of deeply nested gathers, but it has a line for each member's own error.
TREE_ERRORS = (
    r"the service is down|budget 'requests\[|is CANCELLED|results were not accepted|returned although its"
    r"|no attempts are left; last error: the worker died|gather: \d+ of \d+ inputs .*failed"
)
# A worker may log only these. Any other warning is a fault, such as one of a limit, or of restarts without progress.
EXPECTED_WARNINGS = [
    rf"failed [io]n attempt \d+( and will (not )?be retried)?: .*({TREE_ERRORS})",  # neither, if it was cancelled
    rf"(\(record \d+\) failed|The first error): .*({TREE_ERRORS})",
    r"be retried: .*must stop",
    r"(be retried|\(record \d+\) failed): .*(was lost|no longer valid|run (has )?ended)",
    r"failed [io]n attempt \d+: LeaseLostError: .*the task was cancelled",  # its own request was the first to find that
    r"step 'failing-effect' \(record \d+\) failed",
    r"\(record \d+\) failed: (status (400|503)|TimeoutError: gather)",
    r"was lost: the (token is no longer valid: the task was cancelled|task is no longer needed)",
    r"failed after it had only replayed its history",  # a hint, if an outage follows a model call or a caught error
    r"keeps its worker while it waits for other jobs",  # a hint after a minute
    # A sub-agent's failure can leave a step before the step's other branch has replayed its records.
    r"restarts once, because its replay failed before .*: TaskFailedError",
    r"restarts once, because its replay failed before .*: the service is down",  # so can any other first error
    # On a slow network, a gather can time out before it has passed its first results to `accept` again.
    r"restarts once, because its replay failed before step 'judge' .*: TimeoutError: gather",
    r"step '(step|decide)' \(record \d+\) has failed before it came back",
    r"is stopping because it received SIGTERM",
    r"waits for another build, because this one cannot replay it.* step 'build-",
    rf"waits for another build, because this one cannot replay it.*({TREE_ERRORS})",  # the earlier build then fails it
    # The build could not decline the job: a cancellation or a takeover came first, or the cluster was unreachable.
    r"failed [io]n attempt \d+: DivergedError: .* step 'build-",
    r"because it waits for jobs that no worker has taken",
    r"so it waits for a worker with at least that version",
]
NETWORK_WARNINGS = [
    r"was lost: (its renewals could not run|.*could not be renewed|the token is no longer valid)",
    r"(retrying|is retried): no node served the request",
    r"failed to .* retrying while the (client is open|process runs)",
    r"has waited \d+ s for its running steps and model calls",  # a lost long poll holds up a call for as long
    r"failed to record the result of job .*LeaseLostError",
    r"failed to record the completion of (job|once)|is not recorded yet, so the client keeps trying",
]
UNHANDLED_ERRORS = r"^Exception in callback|exception was never retrieved"  # as asyncio logs them


def check_log(log, traces=(), *, is_cut_off=False):
    """Yield the unexpected warnings in a worker's log, such as those of a limit or of restarts without progress.

    `is_cut_off` says whether the network has failed, so that the worker may report that.
    """
    expected = EXPECTED_WARNINGS + (NETWORK_WARNINGS if is_cut_off else [])
    for line in log.splitlines():
        if re.search(UNHANDLED_ERRORS, line):
            yield f"the worker has not handled an error: {line}"
        if not line.startswith("runstate:"):
            continue
        jobs = [(trace, task["label"]) for trace in traces for task in trace.tasks.values() if task["id"] in line]
        is_expected = any(re.search(each, line) for each in expected)
        is_expected |= any(_is_harmless(line, trace, trace.members[agent].agent) for trace, agent in jobs)
        if not is_expected:
            yield f"the worker warned: {line}"


def _is_harmless(warning, trace, agent):
    """Return whether an agent can get a warning although it is correct, because of its timing."""
    is_keeping = agent["queue"] == "keeping"
    branches = [node for node in walk_own(agent) if node["kind"] in ("parallel", "consultation")]
    if "has a message that it cannot receive" in warning:
        return not trace.style.is_tree  # its child jobs need no answer, so the message is only late
    if "failed: UnavailableError" in warning:  # an agent outlasts an outage, unless it knows that it was cancelled
        return agent["queue"] == "impatient" or agent["id"] in trace.cancelled
    if "RetryLater after it had only replayed" in warning:  # two such nodes in a row look like polling
        return any(node.get("outage") == "later" for node in walk_own(agent))
    if "restarts and pays again from the call of model" in warning:  # its check was recorded, and the stream was not
        is_checked = any(node["kind"] in ("checked-stream", "closed-stream") for node in walk_own(agent))
        return is_checked and any(name == agent["id"] for name, _ in trace.lost)
    if re.search("a model call was refused, because (its task|it) belongs to job", warning):  # it has left that branch
        return any(map(may_leave_branches, walk_own(agent)))
    if "has stopped a branch before" in warning:  # a step has failed, or its caller has given up
        nodes = list(walk_own(agent))
        return any(map(may_leave_branches, nodes)) or any(
            (is_step(node) and kinds_in(node) & {"parallel", "race"}) or (node["kind"] == "race" and node["in_step"])
            for node in nodes
        )
    if "cannot pause, because its code holds" in warning:  # another branch has the slot, and does unrecorded work
        slots = [node for branch in branches for node in walk_own(branch) if node["kind"] == "limited"]
        return any(not kinds_in(slot).isdisjoint({"delay", "sleep"}) for slot in slots)
    if "gets its results in another order than the first time" in warning:
        has_equal_waits = any([each["kind"] for each in walk_own(node)].count("result") > 1 for node in branches)
        return has_equal_waits or any(node.get("is_unordered") for node in branches)
    if "starts only at its next wake" in warning:
        return bool(branches)  # a slow branch looks idle
    if "has met an error, but cannot start again" in warning:  # these sub-agents need no answer either
        nodes = [node for branch in branches for node in walk_own(branch)]
        return is_keeping and any(node["kind"] == "tool" or node.get("accept") for node in nodes)
    if "nothing reads that stream meanwhile" in warning:  # its check is slow, and another branch starts a step
        return any(node["kind"] in ("checked-stream", "closed-stream") for each in branches for node in walk_own(each))
    if "sleeps until its wait for 'other jobs' ends" in warning:  # the winner has ended just as the pause began
        return not is_keeping and any(node["kind"] == "race" for node in walk_own(agent))
    return False

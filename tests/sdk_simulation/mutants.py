"""Faults that the Python SDK once had or could easily get, to measure how soon a search finds them.

A mutant counts as found by the first run that fails with it, and passes without it.
"""

import shutil
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.sdk_simulation.runner import SDK


@dataclass(frozen=True)
class Mutant:
    """Replaces the text `fixed` with `broken` in a file of the package.

    `program` shows it, with these `options` of the command `run`. Without one, no scenario is known to show it.
    """

    file: str
    fixed: str
    broken: str
    program: str = ""
    options: str = ""


MUTANTS = {
    # A step counted as running only once its start was written, so it ran unrecorded if a parallel branch raised.
    "starting-step": Mutant(
        "durable/engine/gate.py",
        "call.routine.track_task(task)",
        "pass",
        "agent(parallel(effect(), raise_()))",
    ),
    # A wait that a step had left open cancelled the step's task at a pause, even while that was writing the outcome.
    "pause-during-write": Mutant(
        "durable/engine/calls.py",
        "is_running = routine.state not in ENDED and routine in self.execution.routines",
        "is_running = True",
        "agent(step(parallel(timer(), raise_()), attempts=8))",
    ),
    # A lead that was cancelled just as its first gather began left its sub-agents running.
    "cancelled-first-gather": Mutant(
        "queues/gather/gather_group.py",
        "need)\n            await self._confirm_owner()",
        "need)",
        "agent(draft(), sub_agents(agent(ask()), seconds=0.3))",
        "--incident long-cancel@3",
    ),
    # A branch that had outlived a failed try went on beside the next one, so both ran its steps.
    "ended-try": Mutant(
        "durable/step.py",
        'routine.state = "raised"',
        "pass",
        "agent(step(parallel(raise_(), sequence(effect(), delay(), effect(takes=2))), attempts=8))",
    ),
    # A replay returned the results of two jobs in one turn of the event loop, so a race had another winner.
    "results-in-one-turn": Mutant(
        "durable/state/pacing.py",
        "if is_returned and has_branches:",
        "if False:",
        "agent(race(agent(effect(takes=2), turns=2), agent(effect()), then='collect-first'), approval())",
    ),
    # A retry of an agent reopened a failure that it had handled.
    "handled-failure": Mutant(
        "durable/other_jobs/recorded_call.py",
        "if ending.has_succeeded or self._results.is_handled(ending):",
        "if ending.has_succeeded:",
        "agent(send(agent(raise_(outage='fatal')), result(in_step=True), result()), raise_(outage='fatal'))",
    ),
    # A step starts before the stream that has asked for it is recorded.
    "step-before-reply": Mutant(
        "durable/engine/gate.py",
        "await _wait_for_responses(call)",
        "pass",
        "agent(tool_stream())",
    ),
    # A step whose error was withheld runs again, but keeps the failed calls inside it.
    "doubt-keeps-tails": Mutant(
        "durable/engine/failures.py",
        "if failure.ends:",
        "if False:",
        "agent(parallel(step(flaky_effect()), sequence(effect(takes=2), effect()), settles=True))",
    ),
    # An async step is cancelled with its job, although an undo hook should wait for it.
    "undo-cancels-step": Mutant(
        "durable/state/routines.py",
        "may_be_undone = execution",
        "may_be_undone = False and execution",
        "booking",
        "--incident cancel@57",
    ),
    # A cancelled question is not withdrawn at its routine's next call.
    "question-stays-open": Mutant(
        "durable/engine/gate.py",
        "routine.give_ups.withdraw_waits()",
        "pass",
        "agent(catch(parallel(ask(), flaky_effect(), is_group=True)))",
    ),
    # The second try of a step gets another idempotency key.
    "key-per-try": Mutant(
        "durable/step.py",
        "        await gate.admit_next_try(call)\n",
        "        await gate.admit_next_try(call)\n        key += 'x'\n",
        "agent(step(raise_(), attempts=8))",
    ),
    # A worker whose lease may have expired starts calls without asking the cluster.
    "unconfirmed-lease": Mutant(
        "durable/engine/gate.py",
        "if call.execution.job.delivery.lease.is_in_grace:",
        "if False:",
    ),
    # A routine succeeds although it has swallowed the error of its last model call.
    "hidden-model-error": Mutant(
        "durable/step.py",
        "            _raise_if_model_has_failed(routine)\n",
        "",
        "agent(flaky_model())",
    ),
    # A wait takes a message that was sent after its deadline. No operator sends one for a `timer`.
    "message-after-deadline": Mutant(
        "durable/waits.py",
        "math.inf if closes else until + CLOCK_ERROR_SECONDS",
        "math.inf",
    ),
    # A failure discards responses and errors on which a step has acted.
    "tail-without-end": Mutant(
        "durable/history/rules.py",
        "            if record.kind in STARTS:\n                tail = []\n",
        "            if record.kind in STARTS:\n                pass\n",
        "agent(model(), effect(), raise_())",
    ),
    # A failure discards a timeout of the program that a call has followed.
    "followed-give-up": Mutant(
        "durable/history/rules.py",
        ' and later_keys <= {record.body["abandoned"]}:',
        ":",
        "agent(own_timeout(effect(takes=2)), raise_())",
    ),
    # The text of a guardrail's sub-agent reached the page.
    "hidden-sub-agent": Mutant(
        "queues/sending.py",
        "if UNSTREAMED.get():",
        "if False:",
        "agent(step(call(agent(model(), streams=True)), is_hidden=True), streams=True)",
    ),
    # A discarded call lost its text, but kept its reasoning and its tools.
    "partial-reset": Mutant(
        "streams/parts.py",
        "reversed(list(self._parts.values())):",
        "list(self._parts.values())[:1]:",
        "agent(step(sequence(stream(), raise_()), attempts=8), streams=True)",
    ),
    # The work of a thread pool lost its customer's run, so `once` gave one customer's result to another.
    "pool-without-owner": Mutant(
        "runs/patches.py",
        "    POOL_USE.set(USE.get())\n",
        "    USE.set(None)\n",
        "customers",
    ),
    # A task that jobs share did the work of one customer in the run of another.
    "shared-task": Mutant(
        "runs/patches.py",
        "TAKEN.set((*(each",
        "tuple((*(each",
        "customers",
    ),
    # Two visitors who sent one prompt shared a job.
    "input-as-key": Mutant(
        "queues/sending.py",
        "(send_id or secrets.token_hex(16))[:SUFFIX_CHARACTERS]",
        "0",
        "customers",
    ),
    # The key of a `once` function omitted the customer that it had captured.
    "closure-outside-key": Mutant(
        "limits/once/call_keys.py",
        "is_old = _keeps_old_keys()",
        "is_old = True",
        "customers",
    ),
}


@contextmanager
def mutated_sdk(name):
    """Yield a temporary folder with a copy of the Python SDK that has this mutant."""
    mutant = MUTANTS[name]
    with TemporaryDirectory() as folder:
        package = Path(shutil.copytree(SDK / "runstate", Path(folder) / "runstate"))
        text = (package / mutant.file).read_text()
        if text.count(mutant.fixed) != 1:
            raise ValueError(
                f"the mutant {name} no longer fits {mutant.file}; update it in tests/sdk_simulation/mutants.py"
            )
        (package / mutant.file).write_text(text.replace(mutant.fixed, mutant.broken))
        yield Path(folder)


def find_mutant(runs, intact):
    """Return the first failed run that passes in the simulator `intact`, or None, and the number of runs until then."""
    count = 0
    for count, (scenario, outcome) in enumerate(runs, 1):
        if outcome.problems and not intact.run(scenario).problems:
            return (scenario, outcome), count
    return None, count

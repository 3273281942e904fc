"""Compare what a job did with the oracle."""

from dataclasses import dataclass, field

from tests.generator.oracle import Oracle
from tests.generator.programs import Style

REPEATABLE = {"plain"}  # the kinds of effect that any replay may run again


@dataclass
class Trace:
    """One job's program, and what a trial has seen of it.

    Attributes:
        calls: The runs of its effects, in the order in which they began.
        answered: The tags of the questions that have been answered.
        lost_by: The workers that could not record its work in progress, because of a kill or a cancellation.
        stopped_by: The workers that were shut down.
    """

    name: str
    style: Style
    program: dict
    calls: list = field(default_factory=list)
    answered: set[str] = field(default_factory=set)
    lost_by: set[int] = field(default_factory=set)
    stopped_by: set[int] = field(default_factory=set)

    @property
    def version(self):
        """The version that its first effect saw, or None before that."""
        if not self.calls:
            return None
        return 1 if self.calls[0].tag in Oracle(self.program, self.name, 1).effects else 2

    def is_first_run(self, call):
        return call is next(each for each in self.calls if each.tag == call.tag)

    def may_have_lost(self, worker, kind):
        """Return whether a worker could not keep an effect. A shutdown waits only for steps and recorded calls."""
        is_unrecorded = kind == "embedding" or (kind == "once" and self.style.bare_leaves is not None)
        # A step's error is dropped if the shutdown has already interrupted a parallel branch.
        is_unrecorded |= kind == "failing-effect"
        return worker in self.lost_by or (is_unrecorded and worker in self.stopped_by)

    def is_checking_stream(self):
        """Return whether a call about a stream may be recorded, although the stream is not."""
        checked = {call.tag for call in self.calls if call.tag.endswith(".check") and call.released.done()}
        return bool(checked - {call.tag.replace(".end", ".check") for call in self.calls if call.kind == "effect"})

    def asker_of(self, tag):
        return next(call.owner for call in self.calls if call.tag == tag)

    def open_questions(self):
        return sorted({call.tag for call in self.calls if call.kind in ("ask", "ask-any")} - self.answered)


def check_sleeping(trace):
    """Yield the problems of a job that waits: the effects that it could have run first."""
    oracle = Oracle(trace.program, trace.name, trace.version, trace.answered)
    for tag in sorted(oracle.effects.keys() - {call.tag for call in trace.calls}):
        yield f"the job sleeps although {tag} could run"


def check_finished(trace, result):
    """Yield the problems of a job that has succeeded."""
    oracle = Oracle(trace.program, trace.name, trace.version or 1)
    if result != oracle.result:
        yield f"the result is {result!r}, not {oracle.result!r}"
    tags = {call.tag for call in trace.calls}
    for tag in sorted(oracle.effects.keys() - tags):
        yield f"{tag} never ran"
    for tag in sorted(tags - oracle.effects.keys()):
        yield f"{tag} ran, but is not an effect of the program"
    yield from _check_repeats(trace, oracle)
    yield from _check_keys(trace)


def _check_repeats(trace, oracle):
    """An effect may run again only if its worker lost the job, and no other effect has used its result."""
    last_worker = {}
    used = set()
    for call in trace.calls:
        worker = last_worker.get(call.tag)
        if worker is not None and call.kind not in REPEATABLE:
            if worker == call.worker or not trace.may_have_lost(worker, call.kind):
                yield f"{call.tag} ran again, although worker {worker} could record it"
            elif call.tag in used:
                yield f"{call.tag} ran again after its result was used"
        last_worker[call.tag] = call.worker
        used.update(oracle.effects.get(call.tag, ()))


def _check_keys(trace):
    """All runs of an effect have the same idempotency key, and no other effect has it."""
    keys = {}
    tags = {}
    for call in trace.calls:
        if call.key is None:
            continue
        first_key = keys.setdefault(call.tag, call.key)
        first_tag = tags.setdefault(call.key, call.tag)
        if call.key != first_key:
            yield f"{call.tag} ran again with another key"
        if call.tag != first_tag:
            yield f"{call.tag} has the key of {first_tag}"

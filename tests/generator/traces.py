"""What a trial knows of one program: how it was drawn, what its workers need, and what it has done."""

import json
import math
from dataclasses import dataclass, field
from functools import cached_property
from itertools import takewhile

from tests.generator.language.compositions import draw_composition
from tests.generator.language.fan_outs import draw_fan_out
from tests.generator.language.programs import STYLES, Style, add_queues, generate, mix, queue_of, walk, walk_own
from tests.generator.language.trees import generate_tree, members_of
from tests.generator.oracle import Oracle
from tests.generator.streams import add_streams

MODES = ("async", "threads", "typescript")  # the kinds of worker
# The kinds of effect that a failed attempt discards from its tail.
DISCARDABLE = {"model", "down-model", "flaky-model", "stream", "cut-stream", "failing-effect"}
# What an operator creates before it sends a program.
SETUP = {
    "slots": {"agents": {"max": 50}},
    "limits": {"calls": {"max": 2, "per": "second"}},
    "budgets": {"requests": {"limit": "100", "by": "request"}},
}


def draw_program(style_name, seed, mode):
    """Return a program of a style for a kind of worker."""
    style = STYLES[style_name]
    if style_name == "compositions":
        program = draw_composition(seed, mode)
    elif style_name == "fan-outs":
        program = draw_fan_out(seed, mode)
    elif style.is_tree:
        program = generate_tree(style, f"{seed}-{mode}", has_threads=mode == "threads")
    else:
        program = generate(style, seed)
    add_streams(program, f"{seed}-{mode}")
    add_queues(program, f"{seed}-{mode}")
    return program


def worker_settings(mode, number, version, provider, traces):
    """Return the settings of a worker for these programs, with the SDK's own timeouts, leases and backoff."""
    nodes = [node for trace in traces for node in walk(trace.program)]
    queues = {queue_of(node) for node in nodes if node["kind"] == "agent"}
    if any(node["kind"] in ("child", "gather") for node in nodes):
        queues.add("children")
    return {
        "mode": mode,
        "run": "generated",
        "worker": number,
        "version": version,
        "build": None,  # with a name, each handler begins with a step that no other build has
        "leftovers": False,
        "provider": f"{provider.url}/v1",
        "queues": sorted(queues),
        "queueOptions": {"concurrency": 200, "attempts": 5},
        "hangSeconds": None,  # in place of `timeout` and `replay_timeout`
        "backoffSeconds": None,
    }


@dataclass(frozen=True)
class Note:
    """What a handler has done besides its effects. The other attributes are those of a `provider.Call`.

    Attributes:
        kind: "started", "raised", "chose", or "followed" if a step or a wait is known to have followed the choice. Or
            "got", if `ask` has returned. Its choice is then the answer, or "late". Or "entered" at the start of a
            step, whose idempotency key is the choice. Or "wrote" at the end of a `part` block, whose name is the tag
            and whose text is the choice. Or "threw", where an error begins, as opposed to a replay of its record. Or
            "retried", before it retries the agent that the tag names. If a handler has "raised" an error, the choice is
            its message.
        routine: The number of the enclosing step's record, or 0 in the handler.
        task: The ID of the job's generation. Those of later generations sort higher.
        attempt: The number of that generation's attempt.
        at: The time, in seconds since the epoch.
    """

    request: str
    kind: str
    tag: str
    worker: int
    start: int
    choice: str | None = None
    agent: str = ""
    owner: str | None = None
    routine: int = 0
    task: str = ""
    attempt: int = 1
    at: float = 0.0


@dataclass
class Trace:
    """One program, and what a trial has seen of it. An agent is named by the ID of its node.

    Attributes:
        calls: The runs of its effects, in the order in which they began.
        notes: The notes of its handlers.
        tasks: Each generation of its agents' jobs by its ID, as last listed. Its `label` is the agent.
        answered: The tags of the `receive` nodes that have been sent their message.
        question_ids: Each ID that was listed for an `ask`, with its tag.
        answers: The answer that the cluster has accepted, by the tag of its `ask`.
        seen_before_answers: For the same tags, the number of notes that the asking job had certainly acted on by then.
        edition: That of the root's `draft`, which is 2 once the operator has retried the job from that step.
        discarded: The IDs of the private sub-agents' jobs that were unfinished after that retry.
        cancelled: The agents that the operator has cancelled.
        retried: The agents that the operator or a handler has retried.
        lost: The agents, each with a worker that could not record its work, because of a kill or a cancellation.
        stopped_by: The workers that were shut down.
        builds: The build of each worker that has one.
        had_deploy: Whether a build has been replaced by one that cannot replay its jobs.
    """

    name: str
    style: Style
    program: dict
    calls: list = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)
    tasks: dict[str, dict] = field(default_factory=dict)
    answered: set[str] = field(default_factory=set)
    question_ids: dict[str, str] = field(default_factory=dict)
    answers: dict[str, str] = field(default_factory=dict)
    seen_before_answers: dict[str, int] = field(default_factory=dict)
    edition: int = 1
    discarded: set[str] = field(default_factory=set)
    cancelled: set[str] = field(default_factory=set)
    retried: set[str] = field(default_factory=set)
    lost: set[tuple[str, int]] = field(default_factory=set)
    stopped_by: set[int] = field(default_factory=set)
    builds: dict[int, str] = field(default_factory=dict)
    had_deploy: bool = False
    _started_at: dict[tuple[int, int], float] = field(default_factory=dict)

    @cached_property
    def members(self):
        return members_of(self.program)

    def node_of(self, tag):
        return next(node for node in walk(self.program) if node["id"] == tag.partition(".")[0])

    @property
    def version(self):
        """The version that its first effect saw, or None before that. A tree's effects do not show it."""
        if not self.calls or self.style.is_tree:
            return None
        return 1 if self.calls[0].tag in Oracle(self.program, mix(self.name, "1")).effects else 2

    def oracle(self, answered=None):
        """Return the oracle of the present edition. It also allows the effects of the first."""
        oracle = self.oracle_of(self.edition, answered)
        if self.edition > 1:
            oracle.effects = self.oracle_of(1).effects | oracle.effects
        return oracle

    def oracle_of(self, edition, answered=None):
        version = self.version or 1
        failures = [task for task in self.tasks.values() if task["state"] == "FAILED"]
        uncapped = self.cancelled | {task["label"] for task in failures if "cause" not in task}
        failed = uncapped | {task["label"] for task in failures}
        return Oracle(
            self.program,
            self.name if self.style.is_tree else mix(self.name, str(version)),
            version=version,
            edition=edition,
            answered=answered,
            answers=self.answers,
            choices={note.tag: note.choice for note in self.choices()},
            failed=failed,
            capped=failed - uncapped,
        )

    def choices(self):
        """Return the notes of choices by the start of their handler, as a cancelled one can outlast its successor."""
        return sorted((note for note in self.notes if note.kind in ("chose", "followed")), key=self.start_of)

    def start_of(self, event):
        """Return a key that sorts notes and calls by the start of their handler, also across workers."""
        return self._started_at.get((event.worker, event.start), math.inf), event.worker, event.start

    def add_note(self, note):
        self.notes.append(note)
        if note.kind == "started":
            # If its history arrives late, a handler that has lost its job starts after the one that replaces it.
            own = (each for each in self.notes if each.owner == note.owner)
            # The count of attempts starts again when another build has declined the job.
            build = self.builds.get(note.worker)
            own = list(takewhile(lambda each: self.builds.get(each.worker) == build, reversed(list(own))))[::-1]
            retries = (each for each in own if (each.task, each.attempt) > (note.task, note.attempt))
            retried_at = next((math.nextafter(each.at, 0) for each in retries), None)
            self._started_at[note.worker, note.start] = retried_at or note.at
        elif note.kind == "retried":
            self.retried.add(note.tag)

    def leave_space(self):
        """Note that an import has replaced the jobs. The old ones stay, because warnings name them."""
        for task in self.tasks.values():
            if task["state"] in ("PENDING", "RUNNING"):
                task |= {"state": "MOVED", "retriedAs": None}

    def is_discarded_question(self, tag):
        """Return whether the retry from the draft has discarded the code that would read an answer."""
        return self.edition > 1 and tag in self.oracle_of(1).questions

    def is_withdrawn_question(self, tag):
        """Return whether its handler has caught an error around a question, and has gone on with a step or a wait."""
        caught = {note.tag for note in self.notes if (note.kind, note.choice) == ("followed", "failed")}
        return bool(caught) and any(tag in self.oracle().left_questions.get(each, ()) for each in caught)

    def agent_of(self, tag):
        node = self.node_of(tag)
        return next(name for name, member in self.members.items() if node in walk_own(member.agent))

    def keeps_worker(self, agent):
        """Return whether an agent keeps its worker while it waits for sub-agents."""
        is_lead = any(agent in member.leads for member in self.members.values())
        return is_lead and self.members[agent].agent["queue"] == "keeping"

    def is_first_run(self, call):
        return call is next(each for each in self.calls if each.tag == call.tag)

    def may_have_lost(self, call):
        """Return whether a worker could not keep an effect. A shutdown waits only for steps and recorded calls."""
        is_unrecorded = call.kind == "embedding" or (call.kind == "once" and not self.style.finishes_branches)
        # A step's error is dropped if the shutdown has already interrupted a parallel branch.
        is_unrecorded |= call.kind in ("failing-effect", "flaky-effect")
        return (call.agent, call.worker) in self.lost or (is_unrecorded and call.worker in self.stopped_by)

    def may_have_cancelled(self, call):
        """Return whether a task group or a timeout of the program can cancel a `once` call, which then runs again."""
        cancelling = (node for node in walk(self.program) if node.get("is_group") or node["kind"] == "own-timeout")
        return call.kind == "once" and any(self.node_of(call.tag) in walk_own(node) for node in cancelling)

    def may_have_discarded(self, call):
        failures = (note for note in self.notes if note.kind == "raised" and note.agent == call.agent)
        return call.kind in DISCARDABLE and any(self.start_of(note) >= self.start_of(call) for note in failures)

    def is_checking_stream(self):
        """Return whether a call about a stream may be recorded, although the stream is not."""
        checked = {call.tag for call in self.calls if call.tag.endswith(".check") and call.released.done()}
        return bool(checked - {call.tag.replace(".end", ".check") for call in self.calls if call.kind == "effect"})

    def open_receives(self):
        """Return a call of each `receive` node that has no message."""
        calls = (call for call in self.calls if call.kind in ("receive", "receive-any"))
        return list({call.tag: call for call in calls if call.tag not in self.answered}.values())


class NoteReader:
    """Passes the notes that workers append to a file on to their traces, which are given by name."""

    def __init__(self, file, traces):
        self._file = file
        self._traces = traces

    def read(self):
        # `readlines` can return a note that is being written as two lines.
        *lines, unfinished = self._file.read().split(b"\n")
        self._file.seek(-len(unfinished), 1)
        for line in lines:
            note = Note(**json.loads(line))
            self._traces[note.request].add_note(note)

    def drop_unfinished(self):
        """Call this after a kill, which may have cut the last note short."""
        self.read()
        self._file.truncate(self._file.tell())

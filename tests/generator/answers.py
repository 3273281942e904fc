"""How an operator finds the questions of `ask` nodes, and answers them."""

import runstate
from tests.generator.language.programs import label_of, may_time_out, queue_of, walk_own


def _asks(node):
    return node["kind"] == "ask" or node.get("escalates")


class Answerer:
    """Answers at random moments, also from a list that is out of date, and sometimes twice. No two answers are equal.

    It finds questions in only one way, so a question that is missing there makes the program hang.

    Attributes:
        source: "job" or "queues", whose questions it lists. With "links", it lists those of the job, but finds a
            question with `notify` only by the ID in a notification that has succeeded.
    """

    def __init__(self, trace, rng, client, run, job, events, source):
        self.source = source
        self._trace = trace
        self._rng = rng
        self._client = client
        self._run = run
        self._events = events
        self._inbox = {}  # by ID
        self._clicks = 0
        self._seen_notes = {}
        agents = [member.agent for member in trace.members.values()]
        names = sorted({queue_of(agent) for agent in agents if any(map(_asks, walk_own(agent)))})
        queues = [client.queue(name, label=label_of) for name in names]
        self._lists = queues if self.source == "queues" or not queues else [job]

    def note_idle(self, agent):
        """Note that an agent's jobs were not running after the trace had got all its present notes."""
        self._seen_notes[agent] = len(self._trace.notes)

    def act(self, probability):
        """Answer each question with this probability. Yield the problems."""
        with runstate.use(self._run):
            yield from self._find()
        for question in list(self._inbox.values()):
            if self._rng.random() < probability:
                yield from self.answer(question)
                if self._rng.random() < 0.6:
                    del self._inbox[question.id]

    def _find(self):
        trace = self._trace
        for question in (question for each in self._lists for question in each.questions()):
            tag = question.data["tag"]
            trace.question_ids[question.id] = tag
            if tag in trace.answers:
                yield f"{tag} is listed, although it has an answer"
            if trace.is_withdrawn_question(tag):
                yield f"{tag} is listed, although its job has gone on without it"
            if not (self.source == "links" and trace.node_of(tag)["notify"]) or self._has_link(question.id):
                self._inbox[question.id] = question

    def _has_link(self, question_id):
        return any(call.question == question_id and call.status is None for call in self._trace.calls)

    def answer(self, question):
        """Answer one question. Yield the problems."""
        trace = self._trace
        tag = question.data["tag"]
        self._clicks += 1
        answer = f"click {self._clicks} on {tag}"
        try:
            (self._client.question(question.id) if self.source == "links" else question).answer(answer)
        except (runstate.ConflictError, runstate.NotFoundError) as error:
            reason = error.details.get("reason", "deleted")
            self._events.append((f"refused answer to a question: {reason}", answer))
            if not {"answered": tag in trace.answers, "expired": may_time_out(trace.node_of(tag))}.get(reason, True):
                yield f"{tag} has refused an answer, because it is {reason}"
        else:
            self._events.append(("answer to a question", answer))
            if trace.answers.setdefault(tag, answer) != answer:
                yield f"{tag} has accepted a second answer"
            agent = trace.agent_of(tag)
            trace.seen_before_answers[tag] = self._seen_notes.get(agent, 0)
            member = trace.members[agent]
            is_cancelled = member.is_private and trace.retried.isdisjoint((*member.leads[1:], agent))
            if is_cancelled and trace.is_discarded_question(tag):
                yield f"{tag} has accepted an answer, although the retry from a step had discarded it"

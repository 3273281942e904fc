"""Check messages against an independent, naive model: each has one state, is delivered in order and ends once.

The model predicts every response, and the view of every message and queue after each step. The driver compares two
replicas after every entry, one of them reloaded from a snapshot, and checks that rejected requests change nothing.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result
from tests.tiers import seeds

KEPT_MS = 300_000  # retention of a finished message without a key, in wall time
ISOLATION_MS = 300_000
BACKLOG = 6
SECONDS = st.sampled_from([1, 60, 60])
PLACES = st.sampled_from([0, 0, 0, 0, 1, 2])
NUMBERS = st.integers(0, 5)
LEASE_STEPS_MS = st.sampled_from([0, 0, 1, 999, 1_000, 5_000])
WALL_STEPS_MS = st.sampled_from([0, 0, 1, 999, 1_000, 5_000, KEPT_MS])
PENDING = ("READY", "DELAYED")
UNSETTLED = (*PENDING, "LEASED")
WHICH = st.sampled_from([0, 0, 0, 0, 1, 1, 2, 3, 5])


@dataclass
class Run:
    parent: str | None
    deadline_ms: int | None = None
    cancelled_ms: int | None = None


@dataclass
class Box:
    id: str
    inbox: bool
    max_attempts: int
    keeps_dead: bool


@dataclass
class Sent:
    """A message. `turn` orders those that became ready together. `last` is the call that ended its last delivery."""

    id: str
    box: str
    run: str
    turn: int
    key: str
    priority: int
    ready_ms: int
    deadline_ms: int | None
    payload: Any
    state: str = "READY"
    due_ms: int = 0
    attempt: int = 0
    deliveries: int = 0
    token: str = ""
    through: str = ""
    seconds: int = 0
    until_ms: int = 0
    last: tuple[Any, ...] = ()
    reason: str = ""
    ended_ms: int = 0
    suspect: bool = False
    started_ms: int = 0


@dataclass
class Model:
    runs: dict[str, Run] = field(default_factory=dict)
    boxes: dict[str, Box] = field(default_factory=dict)
    sent: dict[str, Sent] = field(default_factory=dict)


class MessagesModel(RuleBasedStateMachine):
    @initialize(
        names=st.sampled_from([("work",), ("mail",), ("mail",), ("work", "drop"), ("work", "mail")]),
        attempts=st.sampled_from([1, 2, 3]),
        deadline_s=st.sampled_from([None, None, 5, 400]),
    )
    def begin(self, names: tuple[str, ...], attempts: int, deadline_s: int | None) -> None:
        self.driver = driver = Driver(reload_every=3)
        self.model = Model()
        root = driver.do("scopes.create")["id"]
        self.model.runs[root] = Run(None)
        at_ms = None if deadline_s is None else driver.wall_ms + deadline_s * 1000
        given = {} if at_ms is None else {"deadline": time_text(at_ms)}
        child = driver.do("scopes.create", parent_id=root, **given)["id"]
        self.model.runs[child] = Run(root, at_ms)
        self.model.runs[driver.do("scopes.create")["id"]] = Run(None)
        for name in names:
            mode, keeps = "INBOX" if name == "mail" else "WORK", name != "drop"
            made = driver.do(
                "mailboxes.create",
                name=name,
                mode=mode,
                max_attempts=attempts,
                backlog_limit=BACKLOG,
                dead_letter=keeps,
            )
            self.model.boxes[name] = Box(made["id"], mode == "INBOX", attempts, keeps)
        self.turns = 0
        self.spent: list[tuple[str, str]] = []  # message, token

    # ------------------------------------------------------------------ effects of time

    def lineage(self, run_id: str) -> list[tuple[str, Run]]:
        found, at = [], run_id
        while True:
            run = self.model.runs[at]
            found.append((at, run))
            if run.parent is None:
                return found
            at = run.parent

    def end_of(self, run: Run) -> tuple[int, str] | None:
        """Return when and how the run itself ended, if it has."""
        if run.cancelled_ms is not None:
            return run.cancelled_ms, "SCOPE_CANCELLED"
        if run.deadline_ms is not None and run.deadline_ms <= self.driver.wall_ms:
            return run.deadline_ms, "DEADLINE_EXCEEDED"
        return None

    def ended_at(self, run_id: str) -> int | None:
        ends = [end for _, run in self.lineage(run_id) if (end := self.end_of(run)) is not None]
        return min(at_ms for at_ms, _ in ends) if ends else None

    def refusal(self, run_id: str) -> str | None:
        """Return the error code of the nearest ended run."""
        for _, run in self.lineage(run_id):
            if (end := self.end_of(run)) is not None:
                return end[1]
        return None

    def tick(self) -> None:
        """Expire everything that is due by the driver's clocks."""
        for sent in list(self.model.sent.values()):
            if sent.state in UNSETTLED:
                self.judge(sent)
            elif sent.state != "DEAD" and not sent.key and sent.ended_ms + KEPT_MS <= self.driver.wall_ms:
                del self.model.sent[sent.id]

    def judge(self, sent: Sent) -> None:
        driver, ended_at = self.driver, self.ended_at(sent.run)
        late = sent.deadline_ms is not None and sent.deadline_ms <= driver.wall_ms
        before = ended_at is not None and sent.deadline_ms is not None and ended_at < sent.deadline_ms
        if late and (sent.state == "LEASED" or not before):
            self.end(sent, "EXPIRED", "deadline")
        elif sent.state == "LEASED" and sent.until_ms > driver.lease_ms:
            return
        elif ended_at is not None:
            self.end(sent, "CANCELLED", "scope_cancelled")
        elif sent.state == "LEASED":
            sent.suspect = sent.attempt + 1 >= min(3, self.model.boxes[sent.box].max_attempts)
            self.put_back(sent, 0, "attempts_exhausted")
        elif sent.due_ms <= driver.lease_ms:
            sent.state = "READY"

    def end(self, sent: Sent, state: str, reason: str, last: tuple[Any, ...] = ()) -> None:
        sent.state, sent.reason, sent.ended_ms, sent.last = state, reason, self.driver.wall_ms, last

    def put_back(self, sent: Sent, delay_ms: int, reason: str, last: tuple[Any, ...] = ()) -> None:
        box = self.model.boxes[sent.box]
        if sent.attempt >= box.max_attempts:
            self.end(sent, "DEAD" if box.keeps_dead else "DISCARDED", reason, last)
        else:
            sent.state = "DELAYED" if delay_ms else "READY"
            sent.due_ms, sent.last = self.driver.lease_ms + delay_ms, last

    # ------------------------------------------------------------------ sending and receiving

    def run_at(self, place: int) -> str:
        return list(self.model.runs)[place]

    def name(self, number: int) -> str:
        names = list(self.model.boxes)
        return names[number % len(names)]

    def unsettled(self, box: str) -> list[Sent]:
        return [sent for sent in self.model.sent.values() if sent.box == box and sent.state in UNSETTLED]

    @rule(
        number=NUMBERS,
        place=PLACES,
        key=st.sampled_from(["", "", "", "a"]),
        priority=st.sampled_from([0, 0, 0, 0, 0, 1, -1]),
        delay=st.sampled_from([0, 0, 0, 0, 0, 0, 1, 5]),
        deadline=st.sampled_from([*[None] * 9, 0, 5, 60]),
    )
    def send(self, number: int, place: int, key: str, priority: int, delay: int, deadline: int | None) -> None:
        self.tick()
        driver, run_id, box = self.driver, self.run_at(place), self.name(number)
        kept = self.model.boxes[box]
        given: dict[str, Any] = {"work_key": key} if key else {}
        deadline_ms = None if deadline is None else driver.wall_ms + deadline * 1000
        if deadline_ms is not None:
            given["deadline"] = time_text(deadline_ms)
        self.turns += 1
        result = driver.do(
            "messages.send",
            mailbox_id=kept.id,
            scope_id=run_id,
            payload=self.turns,
            priority=priority,
            delay_seconds=delay,
            **given,
        )
        same = [
            sent for sent in self.model.sent.values() if key and (sent.box, sent.run, sent.key) == (box, run_id, key)
        ]
        if (code := self.refusal(run_id)) is not None:
            assert result.code == code
        elif same:
            assert result.body == {"messageId": same[0].id, "state": same[0].state, "created": False}
        elif kept.inbox and priority:
            assert result.code == "VALIDATION_FAILED"
        elif len(self.unsettled(box)) >= BACKLOG:
            assert result.code == "BACKLOG_FULL"
        else:
            ready_ms = driver.lease_ms + delay * 1000
            sent = Sent(result["messageId"], box, run_id, self.turns, key, priority, ready_ms, deadline_ms, self.turns)
            sent.state, sent.due_ms = "DELAYED" if delay else "READY", ready_ms
            self.model.sent[sent.id] = sent
            assert result.body == {"messageId": sent.id, "state": self.shown(sent), "created": True}

    def shown(self, sent: Sent) -> str:
        return "EXPIRED" if sent.deadline_ms is not None and sent.deadline_ms <= self.driver.wall_ms else sent.state

    def deliverable(self, sent: Sent) -> bool:
        """Return whether the model's only worker can get the message."""
        held = [one for one in self.model.sent.values() if one.state == "LEASED" and one.suspect]
        busy = any(self.driver.lease_ms < one.started_ms + ISOLATION_MS for one in held)
        return sent.state == "READY" and not (busy and sent.suspect)

    def next_up(self, box: str, run_id: str, below: bool) -> Sent | None:
        runs = [one for one in self.model.runs if one == run_id or (below and run_id in dict(self.lineage(one)))]
        if not self.model.boxes[box].inbox:
            ready = [sent for sent in self.unsettled(box) if sent.run in runs and self.deliverable(sent)]
            return min(ready, key=lambda sent: (-sent.priority, sent.ready_ms, sent.turn), default=None)
        firsts = [
            min((sent for sent in self.unsettled(box) if sent.run == run), key=lambda sent: sent.turn, default=None)
            for run in runs
        ]
        ready = [first for first in firsts if first is not None and self.deliverable(first)]
        return min(ready, key=lambda sent: sent.turn, default=None)

    def ready(self) -> list[Sent]:
        return [sent for sent in self.model.sent.values() if sent.state == "READY"]

    @precondition(lambda self: self.ready())
    @rule(which=WHICH, seconds=SECONDS, below=st.booleans())
    def receive_where_there_is_some(self, which: int, seconds: int, below: bool) -> None:
        sent = self.ready()[which % len(self.ready())]
        names, runs = list(self.model.boxes), list(self.model.runs)
        run_id = self.lineage(sent.run)[-1][0] if below else sent.run
        self.receive(names.index(sent.box), runs.index(run_id), seconds, below)

    @rule(number=NUMBERS, place=PLACES, seconds=SECONDS, below=st.booleans(), anywhere=st.sampled_from(range(6)))
    def receive_anywhere(self, number: int, place: int, seconds: int, below: bool, anywhere: int) -> None:
        if self.ready() and anywhere != 5:
            self.receive_where_there_is_some(number, seconds, below)
        else:
            self.receive(number, place, seconds, below)

    def receive(self, number: int, place: int, seconds: int, below: bool) -> None:
        self.tick()
        run_id, box = self.run_at(place), self.name(number)
        result = self.driver.do(
            "messages.receive",
            mailbox_id=self.model.boxes[box].id,
            scope_id=run_id,
            holder="ann",
            holder_session="s1",
            lease_seconds=seconds,
            include_descendants=below,
        )
        if self.refusal(run_id) is not None:
            assert result.code == "SCOPE_CANCELLED"
            return
        sent = self.next_up(box, run_id, below)
        if sent is None:
            assert result.status == 204
            return
        sent.attempt += 1
        sent.deliveries += 1
        sent.started_ms = self.driver.lease_ms
        sent.state, sent.through, sent.seconds, sent.last = "LEASED", run_id, seconds, ()
        sent.until_ms, sent.token = self.driver.lease_ms + seconds * 1000, result["token"]
        self.spent.append((sent.id, sent.token))
        said = result["message"]
        assert (said["id"], said["payload"], said["attempt"]) == (sent.id, sent.payload, sent.attempt)
        assert (said["scopeId"], result["generation"]) == (sent.run, sent.deliveries)

    # ------------------------------------------------------------------ deliveries

    def handed(self, which: int) -> tuple[str, str, Sent | None]:
        """Return a recent token, and its message if the token is from the latest delivery."""
        message_id, token = self.spent[-1 - which % len(self.spent)]
        sent = self.model.sent.get(message_id)
        return message_id, token, sent if sent is not None and sent.token == token else None

    def settle(self, said: tuple[Any, ...], result: Result, sent: Sent | None) -> bool:
        """Check the response to a complete or nack. Return True if it takes effect, and is not a retry."""
        if sent is not None and sent.last == said:
            assert result.body == {"messageId": sent.id}
            assert not self.driver.applied.touched
        elif sent is None or sent.state != "LEASED":
            assert result.code == "STALE_CLAIM"
        else:
            assert result.body == {"messageId": sent.id}
            return True
        return False

    @precondition(lambda self: self.spent)
    @rule(which=WHICH)
    def complete(self, which: int) -> None:
        self.tick()
        message_id, token, sent = self.handed(which)
        result = self.driver.do("messages.complete", message_id=message_id, token=token)
        if self.settle(("complete",), result, sent):
            assert sent is not None
            self.end(sent, "COMPLETED", "", ("complete",))

    @precondition(lambda self: self.spent)
    @rule(
        which=WHICH,
        retry=st.sampled_from([True, True, False]),
        error=st.sampled_from([None, "x"]),
        delay=st.sampled_from([None, None, 0, 1]),
    )
    def nack(self, which: int, retry: bool, error: str | None, delay: int | None) -> None:
        self.tick()
        message_id, token, sent = self.handed(which)
        given = {"error": error, "delay_seconds": delay}
        given = {name: value for name, value in given.items() if value is not None}
        result = self.driver.do("messages.nack", message_id=message_id, token=token, retry=retry, **given)
        said = ("nack", retry, error, delay)
        if not self.settle(said, result, sent):
            return
        assert sent is not None
        box, sent.suspect = self.model.boxes[sent.box], False
        reason = "handler_error: x" if error else "attempts_exhausted" if retry else "rejected"
        if self.ended_at(sent.run) is not None:
            self.end(sent, "CANCELLED", "scope_cancelled", said)
        elif not retry:
            self.end(sent, "DEAD" if box.keeps_dead else "DISCARDED", reason, said)
        else:
            self.put_back(sent, (delay or 0) * 1000, reason, said)

    @precondition(lambda self: self.spent)
    @rule(which=WHICH, seconds=st.none() | SECONDS)
    def renew(self, which: int, seconds: int | None) -> None:
        self.tick()
        message_id, token, sent = self.handed(which)
        given = {} if seconds is None else {"lease_seconds": seconds}
        result = self.driver.do("messages.renew", message_id=message_id, token=token, **given)
        if sent is None or sent.state != "LEASED":
            assert result.code == "STALE_CLAIM"
        elif (code := self.refusal(sent.through)) is not None:
            assert result.code == code
        elif self.ended_at(sent.run) is not None:
            assert result.code == "STALE_CLAIM"
        else:
            sent.seconds = seconds or sent.seconds
            sent.until_ms = self.driver.lease_ms + sent.seconds * 1000
            assert result["generation"] == sent.deliveries

    # ------------------------------------------------------------------ dead letters, runs and time

    def any_dead(self) -> bool:
        return any(sent.state == "DEAD" for sent in self.model.sent.values())

    def one(self, which: int) -> Sent | None:
        known = sorted(self.model.sent.values(), key=lambda sent: (sent.state != "DEAD", sent.turn))
        return known[which % min(len(known), 4)] if known else None

    @precondition(lambda self: self.any_dead())
    @rule(which=WHICH)
    def requeue(self, which: int) -> None:
        self.tick()
        sent = self.one(which)
        if sent is None:
            return
        result = self.driver.do("messages.requeue", message_id=sent.id)
        late = sent.deadline_ms is not None and sent.deadline_ms <= self.driver.wall_ms
        if sent.state != "DEAD" or self.ended_at(sent.run) is not None or late:
            assert result.code == "CONFLICT"
        elif len(self.unsettled(sent.box)) >= BACKLOG:
            assert result.code == "BACKLOG_FULL"
        else:
            self.turns += 1
            sent.state, sent.attempt, sent.turn, sent.last = "READY", 0, self.turns, ()
            sent.ready_ms, sent.reason, sent.suspect = self.driver.lease_ms, "", False
            assert result.body == {"messageId": sent.id, "state": "READY"}

    @precondition(lambda self: self.any_dead())
    @rule(which=WHICH)
    def discard(self, which: int) -> None:
        self.tick()
        sent = self.one(which)
        if sent is None:
            return
        result = self.driver.do("messages.discard", message_id=sent.id)
        if sent.state not in ("DEAD", "DISCARDED"):
            assert result.code == "CONFLICT"
            return
        assert result.body == {"messageId": sent.id, "state": "DISCARDED"}
        if sent.state == "DEAD":
            self.end(sent, "DISCARDED", sent.reason, sent.last)

    @rule(place=st.sampled_from([0, 1, 2]), sure=st.sampled_from(range(30)))
    def cancel(self, place: int, sure: int) -> None:
        if sure != 29:
            return
        self.tick()
        run_id = self.run_at(place)
        run = self.model.runs[run_id]
        self.driver.do("scopes.cancel", scope_id=run_id)
        if self.end_of(run) is None and self.refusal(run_id) is None:
            run.cancelled_ms = self.driver.wall_ms

    @rule(lease_ms=LEASE_STEPS_MS, wall_ms=WALL_STEPS_MS, swept=st.booleans())
    def let_time_pass(self, lease_ms: int, wall_ms: int, swept: bool) -> None:
        self.driver.lease_ms += lease_ms
        self.driver.wall_ms += wall_ms
        self.tick()
        if swept:
            self.driver.apply()

    # ------------------------------------------------------------------ invariants

    @invariant()
    def everybody_sees_the_same(self) -> None:
        if not hasattr(self, "model"):
            return
        self.tick()
        self.driver.apply()
        for sent in self.model.sent.values():
            seen = self.driver.ask("messages.get", message_id=sent.id).body
            assert (seen["state"], seen["attempt"]) == (sent.state, sent.attempt), sent
            assert seen.get("reason", "") == sent.reason, sent
            assert ("payload" in seen) == (sent.state in (*UNSETTLED, "DEAD"))
        for name, box in self.model.boxes.items():
            seen = self.driver.ask("mailboxes.get", mailbox_id=box.id).body
            mine = [sent for sent in self.model.sent.values() if sent.box == name]
            for field_, state in (("ready", "READY"), ("delayed", "DELAYED"), ("leased", "LEASED"), ("dead", "DEAD")):
                assert seen[field_] == sum(sent.state == state for sent in mine), (name, state)
            dead = self.driver.ask("messages.list-dead", mailbox_id=box.id)["messages"]
            assert {row["id"] for row in dead} == {sent.id for sent in mine if sent.state == "DEAD"}


def walk(seed: int, steps: int) -> None:
    """Run many steps of one model, mostly with work available."""
    random = Random(seed)
    model = MessagesModel()
    model.begin(random.choice([("work",), ("mail",), ("work", "mail", "drop")]), random.randint(1, 3), None)
    for step in range(steps):
        which = random.choice([0, 0, 0, 1, 2, 5])
        match random.choice(
            ["send", "send", "take", "take", "take", "complete", "nack", "nack", "renew", "dead", "time"]
        ):
            case "send":
                deadline = random.choice([None, None, None, 5, 60])
                place = random.choice([0, 0, 0, 1, 2])
                delay = random.choice([0, 0, 0, 1])
                model.send(random.randrange(6), place, random.choice(["", "", "a"]), 0, delay, deadline)
            case "take" if model.ready():
                model.receive_where_there_is_some(which, random.choice([1, 60, 60]), random.random() < 0.5)
            case "take":
                model.receive(random.randrange(6), random.choice([0, 1, 2]), 60, random.random() < 0.5)
            case "complete" if model.spent:
                model.complete(which)
            case "nack" if model.spent:
                error, delay_or_none = random.choice([None, None, "x"]), random.choice([None, None, None, 0, 1])
                model.nack(which, random.random() < 0.8, error, delay_or_none)
            case "renew" if model.spent:
                model.renew(which, random.choice([None, 60]))
            case "dead" if model.any_dead():
                random.choice([model.requeue, model.requeue, model.discard])(which)
            case "time" if step > steps * 0.8 and random.random() < 0.1:
                model.cancel(random.choice([1, 2]), 29)
            case "time":
                model.let_time_pass(random.choice([0, 1, 999, 1_000]), random.choice([0, 1, 999, 5_000]), True)
        model.everybody_sees_the_same()


@seeds(range(12))
def test_long_random_walk_matches_the_model(seed: int) -> None:
    walk(seed, steps=150)


TestMessages = pytest.mark.slow(MessagesModel.TestCase)

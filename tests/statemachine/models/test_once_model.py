"""Check `once` against an independent reference model: a key gets one result, whatever happens to its holders.

The model predicts every response. The driver also compares two replicas after every entry, one of them reloaded from a
snapshot, and checks that rejected operations change no state. The contract gives only bounds for when a key with a TTL
is deleted, so the model checks those and then follows the cluster.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from runstate_statemachine.primitives.once.state import ONCE
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result

HOLD_MAX_MS = 40_000
MAX_LAPSES = 2
KEPT_DAYS = 2
HOUR_MS = 3_600_000  # minimum interval between recorded uses
DAY_MS = 24 * HOUR_MS
USUAL_MS = KEPT_DAYS * DAY_MS + HOUR_MS  # retention without a TTL
EXPIRED_MS = 300_000  # retention after a TTL
RETRY_MS = 900_000  # lease time for which the report of an expired outcome can be retried
KEYS = ("a", "b")
NAMES = st.sampled_from(("a", "a", "a", "b"))
RUNS = st.sampled_from((0, 0, 0, 1))
SECONDS = st.sampled_from([1, 5, 30])
LEASE_STEPS_MS = st.sampled_from([0, 1, 999, 1_000, 5_000, 30_000, 60_000])
WALL_STEPS_MS = st.sampled_from(
    [0, 1, 999, 1_000, EXPIRED_MS - 1, EXPIRED_MS, HOUR_MS - 1, HOUR_MS, DAY_MS - 1, DAY_MS]
)
FINGERPRINTS = st.sampled_from([None, "news", "news", "prices"])
TTLS_MS = st.sampled_from([None, None, None, 0, 0, 1_000, HOUR_MS, 3 * DAY_MS])
CONTENTS = st.sampled_from([None, 1, "x"])


@dataclass
class Key:
    """A key as of the last tick. `last` is the call that ended the last lease: its kind, token and content.

    With a TTL, `redirects_ms` is until when a caller with another fingerprint needs the key, and `at_most_ms` is until
    when such callers and earlier generations may keep it.
    """

    generation: int = 0
    state: str = "OPEN"
    attempts: int = 0
    lapses: int = 0
    token: str = ""
    seconds: int = 0
    acquired_ms: int = 0
    until_ms: int = 0
    used_ms: int = 0
    result: Any = None
    error: str | None = None
    last: tuple[Any, ...] = ()
    fingerprint: str | None = None
    ttl_ms: int | None = None
    ended_ms: int = 0
    redirects_ms: int = 0
    at_most_ms: int = 0
    work_id: str | None = None

    @property
    def ended(self) -> bool:
        return self.state in ("DONE", "FAILED")

    def expired(self, wall_ms: int) -> bool:
        return self.ended and self.ttl_ms is not None and self.ended_ms + self.ttl_ms <= wall_ms

    def kept_until_ms(self) -> int:
        return self.used_ms + retention_ms(self.ttl_ms)

    def clear(self) -> None:
        self.state, self.attempts, self.lapses, self.error, self.last = "OPEN", 0, 0, None, ()


def retention_ms(ttl_ms: int | None) -> int:
    return USUAL_MS if ttl_ms is None else ttl_ms + EXPIRED_MS


@dataclass
class Run:
    deadline_ms: int | None
    cancelled: bool = False
    ended_ms: int | None = None
    forgotten: bool = False
    floor: int = 0
    keys: dict[str, Key] = field(default_factory=dict)

    def delete(self, name: str) -> None:
        self.floor = max(self.floor, self.keys.pop(name).generation)


class OnceModel(RuleBasedStateMachine):
    @initialize(deadline_ms=st.sampled_from([None, 3 * DAY_MS]))
    def begin(self, deadline_ms: int | None) -> None:
        self.driver = Driver(reload_every=3)
        bounds = {"max_hold_seconds": HOLD_MAX_MS // 1000, "max_lapses": MAX_LAPSES, "result_days": KEPT_DAYS}
        self.driver.space = self.driver.new_space("model", **bounds)
        self.driver.actor = self.driver.key("worker", "work", "read", "admin")
        self.runs: dict[str, Run] = {}
        for deadline in (None, deadline_ms):
            at_ms = None if deadline is None else self.driver.wall_ms + deadline
            made = self.driver.do("scopes.create", deadline=None if at_ms is None else time_text(at_ms))
            self.runs[made["id"]] = Run(at_ms)
        self.tokens: list[tuple[str, str, str]] = []  # run, key, token
        self.receipts: dict[tuple[Any, ...], tuple[int, Key]] = {}  # by call: until when, and the key after it
        self.generations: dict[tuple[str, str], int] = {}  # the highest of each key, whatever became of its record

    # ------------------------------------------------------------------ effects of time

    def now(self) -> int:
        return self.driver.lease_ms

    def tick(self) -> None:
        """Process what is due at the next entry's clocks."""
        for run in self.runs.values():
            if self.ended(run) and run.ended_ms is None:
                run.ended_ms = self.driver.wall_ms
            if run.ended_ms is not None and run.ended_ms + 7 * DAY_MS <= self.driver.wall_ms:
                run.forgotten = True
                run.keys.clear()
            for name, key in list(run.keys.items()):
                if key.state == "HELD" and key.until_ms <= self.now():
                    self.lapse(key)
                elif (
                    key.state != "HELD"
                    and run.deadline_ms is key.ttl_ms is None
                    and key.kept_until_ms() <= self.driver.wall_ms
                ):
                    self.keep_receipt(key)
                    run.delete(name)

    def follow_deletions(self) -> None:
        for run_id, run in self.runs.items():
            for name, key in list(run.keys.items()):
                if key.ttl_ms is None or key.state == "HELD":
                    continue
                if (run_id, name) in self.driver.first.store.rows(ONCE):
                    assert self.driver.wall_ms < max(key.kept_until_ms(), key.at_most_ms), "deleted too late"
                else:
                    assert self.driver.wall_ms >= max(key.kept_until_ms(), key.redirects_ms), "deleted too early"
                    self.keep_receipt(key)
                    run.delete(name)

    def lapse(self, key: Key) -> None:
        key.lapses += 1
        key.state, key.last, key.used_ms = "OPEN", (), self.driver.wall_ms
        if key.lapses == MAX_LAPSES:
            self.finish(key, "FAILED")
            key.error = f"held {MAX_LAPSES} times in a row by someone who did not renew and did not hand back a result"

    def ended(self, run: Run) -> str:
        if run.forgotten:
            return "NOT_FOUND"
        if run.cancelled:
            return "SCOPE_CANCELLED"
        past = run.deadline_ms is not None and run.deadline_ms <= self.driver.wall_ms
        return "DEADLINE_EXCEEDED" if past else ""

    def until_text(self, until_ms: int) -> str:
        return time_text(self.driver.wall_ms + until_ms - self.now())

    def run(self, number: int) -> tuple[str, Run]:
        return list(self.runs.items())[number % len(self.runs)]

    def view(self, key: Key) -> dict[str, Any]:
        expected: dict[str, Any] = {"state": key.state, "attempts": key.attempts}
        if key.state == "HELD":
            expected["leaseExpiresAt"] = self.until_text(key.until_ms)
        if key.state == "DONE":
            expected["result"] = key.result
        elif key.error is not None:
            expected["lastError"] = key.error
        return expected

    # ------------------------------------------------------------------ calls

    @rule(
        number=RUNS,
        name=NAMES,
        seconds=SECONDS,
        key_used=st.sampled_from(["", "", "i", "j"]),
        sent=FINGERPRINTS,
        ttl_ms=TTLS_MS,
    )
    def acquire(
        self, number: int, name: str, seconds: int, key_used: str, sent: str | None, ttl_ms: int | None
    ) -> None:
        self.tick()
        run_id, run = self.run(number)
        idempotency = (key_used + str(len(self.driver.log)), b"f") if key_used else None
        call = {"key": name, "scope_id": run_id, "holder": "ann", "holder_session": "s1", "lease_seconds": seconds}
        call |= {"fingerprint": sent, "ttl_ms": ttl_ms}
        result = self.driver.do("once.acquire", **call, idempotency=idempotency)
        if self.ended(run):
            assert result.code == self.ended(run)
            return
        key = run.keys.get(name)
        differs = key is not None and len({key.fingerprint, sent} - {None}) == 2
        if key is not None:
            self.meet(key, ttl_ms, differs)
        if key is not None and (differs or key.state != "OPEN"):
            mismatch = {"state": "MISMATCH", "attempts": key.attempts, "fingerprint": key.fingerprint}
            assert result.body == (mismatch if differs else self.view(key))
            key.fingerprint = key.fingerprint or sent
            if key.ttl_ms is None and self.driver.wall_ms - key.used_ms >= HOUR_MS:
                key.used_ms = self.driver.wall_ms
            assert not idempotency or not self.driver.do("once.acquire", **call, idempotency=idempotency).replayed
            return
        self.hold(result, run_id, name, seconds, ttl_ms)
        run.keys[name].fingerprint = run.keys[name].fingerprint or sent
        if idempotency:
            again = self.driver.do("once.acquire", **call, idempotency=idempotency)
            assert (again.replayed, again.body) == (True, result.body)

    @rule(number=RUNS, name=NAMES, ttl_ms=TTLS_MS, content=CONTENTS, wall_ms=WALL_STEPS_MS)
    def call(self, number: int, name: str, ttl_ms: int | None, content: Any, wall_ms: int) -> None:
        """Take the steps of a whole call, so that keys go through several generations."""
        self.acquire(number, name, 30, "", None, ttl_ms)
        if self.tokens:
            self.complete(1, content)
        self.wait(0, wall_ms)

    def meet(self, key: Key, ttl_ms: int | None, differs: bool) -> None:
        """Apply a caller's TTL to an existing key."""
        if differs:
            if key.ttl_ms is not None:
                key.redirects_ms = max(key.redirects_ms, self.driver.wall_ms + retention_ms(ttl_ms))
                key.at_most_ms = max(key.at_most_ms, key.redirects_ms + HOUR_MS)
            return
        if key.ended and ttl_ms is not None and (key.ttl_ms is None or ttl_ms < key.ttl_ms):
            key.ttl_ms, key.used_ms, key.redirects_ms, key.at_most_ms = ttl_ms, key.ended_ms, 0, 0
        if key.expired(self.driver.wall_ms):
            self.keep_receipt(key)
            key.clear()

    def keep_receipt(self, key: Key) -> None:
        if key.ended:
            self.receipts[key.last] = min(self.now(), key.until_ms) + RETRY_MS, replace(key)

    def hold(self, result: Result, run_id: str, name: str, seconds: int, ttl_ms: int | None) -> None:
        run = self.runs[run_id]
        key = run.keys.setdefault(name, Key(run.floor))
        key.ttl_ms, key.at_most_ms = ttl_ms, max(key.at_most_ms, key.kept_until_ms())
        if ttl_ms is None:
            key.redirects_ms = 0
        key.generation += 1
        assert key.generation > self.generations.get((run_id, name), 0), "a generation was issued twice"
        self.generations[run_id, name] = key.generation
        key.work_id = key.work_id or f"{self.driver.wall_ms}-{key.generation}"
        key.state, key.seconds, key.last = "HELD", seconds, ()
        key.acquired_ms, key.until_ms = self.now(), self.now() + seconds * 1000
        key.token, key.used_ms = result["token"], self.driver.wall_ms
        assert all(token != key.token for _, _, token in self.tokens), "a token was issued twice"
        self.tokens.append((run_id, name, key.token))
        assert result.body == {
            "state": "ACQUIRED",
            "attempts": key.attempts,
            "token": key.token,
            "generation": key.generation,
            "leaseExpiresAt": self.until_text(key.until_ms),
            "workId": key.work_id,
        }

    def held(self, run_id: str, name: str, token: str) -> Key | None:
        key = self.runs[run_id].keys.get(name)
        return key if key is not None and key.state == "HELD" and key.token == token else None

    def remembered(self, run_id: str, name: str, call: tuple[Any, ...]) -> Key | None:
        """Return the key if this same call ended its last lease, or recently recorded an outcome that has expired."""
        until_ms, expired = self.receipts.get(call, (0, None))
        if until_ms > self.now() and not self.runs[run_id].forgotten:
            return expired
        key = self.runs[run_id].keys.get(name)
        return key if key is not None and key.last == call else None

    @precondition(lambda self: self.tokens)
    @rule(back=st.sampled_from((1, 1, 1, 2, 5)), seconds=st.none() | SECONDS)
    def renew(self, back: int, seconds: int | None) -> None:
        self.tick()
        run_id, name, token = self.tokens[-min(back, len(self.tokens))]
        result = self.driver.do("once.renew", key=name, scope_id=run_id, token=token, lease_seconds=seconds)
        key, run = self.held(run_id, name, token), self.runs[run_id]
        if key is None:
            assert result.code == "STALE_CLAIM"
        elif self.ended(run):
            assert result.code == self.ended(run)
        elif self.now() - key.acquired_ms >= HOLD_MAX_MS:
            assert result.code == "LEASE_RENEWALS_EXHAUSTED"
        else:
            key.seconds = key.seconds if seconds is None else seconds
            key.until_ms = self.now() + key.seconds * 1000
            assert result.body == {"leaseExpiresAt": self.until_text(key.until_ms)}

    @precondition(lambda self: self.tokens)
    @rule(back=st.sampled_from((1, 1, 1, 2, 5)), content=CONTENTS)
    def complete(self, back: int, content: Any) -> None:
        self.tick()
        run_id, name, token = self.tokens[-min(back, len(self.tokens))]
        result = self.driver.do("once.complete", key=name, scope_id=run_id, token=token, result=content)
        key = self.held(run_id, name, token)
        if key is not None:
            self.finish(key, "DONE")
            key.work_id = None
            key.lapses, key.result, key.last = 0, content, ("complete", token, content)
            assert result.body == {"state": "DONE"}
        elif self.remembered(run_id, name, ("complete", token, content)) is not None:
            assert result.body == {"state": "DONE"}
        else:
            assert result.code == "STALE_CLAIM"

    @precondition(lambda self: self.tokens)
    @rule(back=st.sampled_from((1, 1, 1, 2, 5)), error=st.sampled_from(["bad", "worse"]), tries=st.integers(1, 3))
    def fail(self, back: int, error: str, tries: int) -> None:
        self.tick()
        run_id, name, token = self.tokens[-min(back, len(self.tokens))]
        call = {"key": name, "scope_id": run_id, "token": token, "error": error, "max_attempts": tries}
        result = self.driver.do("once.fail", **call)
        key = self.held(run_id, name, token)
        if key is not None:
            key.attempts += 1
            key.lapses, key.error, key.last = 0, error, ("fail", token, error, tries)
            if key.attempts >= tries:
                self.finish(key, "FAILED")
            else:
                key.state, key.used_ms = "OPEN", self.driver.wall_ms
            assert result.body == {"state": key.state, "attempts": key.attempts}
        elif (same := self.remembered(run_id, name, ("fail", token, error, tries))) is not None:
            assert result.body == {"state": same.state, "attempts": same.attempts}
        else:
            assert result.code == "STALE_CLAIM"

    @precondition(lambda self: self.tokens)
    @rule(back=st.sampled_from((1, 1, 1, 2, 5)))
    def release(self, back: int) -> None:
        self.tick()
        run_id, name, token = self.tokens[-min(back, len(self.tokens))]
        result = self.driver.do("once.release", key=name, scope_id=run_id, token=token)
        if (key := self.held(run_id, name, token)) is not None:
            key.state, key.used_ms, key.last = "OPEN", self.driver.wall_ms, ("release", token)
        if (released := self.remembered(run_id, name, ("release", token))) is not None:
            assert result.body == {"state": "OPEN", "attempts": released.attempts}
        else:
            assert result.code == "STALE_CLAIM"

    @rule(number=RUNS, name=NAMES, sent=FINGERPRINTS, failed_only=st.sampled_from([False, False, True]))
    def forget(self, number: int, name: str, sent: str | None, failed_only: bool) -> None:
        self.tick()
        run_id, run = self.run(number)
        result = self.driver.do("once.forget", key=name, scope_id=run_id, fingerprint=sent, failed_only=failed_only)
        key = run.keys.get(name, Key())
        if self.ended(run):
            assert result.code == self.ended(run)
        elif key.expired(self.driver.wall_ms):
            assert result.body == {"state": "ABSENT"}
        elif len({key.fingerprint, sent} - {None}) == 2:
            assert result.body == {"state": "MISMATCH", "fingerprint": key.fingerprint}
        elif (failed_only and key.state != "FAILED") or (key.state, key.attempts, key.lapses) == ("OPEN", 0, 0):
            assert result.body == {"state": "ABSENT"}
        elif key.state == "HELD":
            assert result.body == {"state": "HELD"}
        else:
            assert result.body == {"state": "FORGOTTEN", "generation": key.generation}
            key.clear()
            key.used_ms = self.driver.wall_ms

    def finish(self, key: Key, state: str) -> None:
        assert not key.ended, "a generation has two outcomes"
        key.state, key.used_ms, key.ended_ms = state, self.driver.wall_ms, self.driver.wall_ms

    @precondition(lambda self: self.tokens)
    @rule(number=RUNS, age_ms=st.sampled_from([0, 1_000, HOUR_MS, DAY_MS]))
    def purge_results(self, number: int, age_ms: int) -> None:
        run_id, run = self.run(number)
        if self.ended(run):
            return
        assert not self.driver.do("purges.create", scope_id=run_id, results_older_than_seconds=age_ms // 1000).code
        self.driver.settle_due()
        for name, key in list(run.keys.items()):
            if key.state != "HELD" and (key.ended_ms if key.ended else key.used_ms) + age_ms <= self.driver.wall_ms:
                run.delete(name)

    # ------------------------------------------------------------------ time and runs

    @rule(lease_ms=LEASE_STEPS_MS, wall_ms=WALL_STEPS_MS)
    def wait(self, lease_ms: int, wall_ms: int) -> None:
        self.driver.lease_ms += lease_ms
        self.driver.wall_ms += wall_ms
        self.tick()
        self.driver.apply()
        self.follow_deletions()

    @rule(number=RUNS, sure=st.integers(0, 9))
    def cancel(self, number: int, sure: int) -> None:
        if sure:
            return
        self.tick()
        run_id, run = self.run(number)
        self.driver.do("scopes.cancel", scope_id=run_id)
        run.cancelled = run.cancelled or not self.ended(run)
        run.ended_ms = self.driver.wall_ms if run.ended_ms is None else run.ended_ms

    # ------------------------------------------------------------------ invariants

    @invariant()
    def reads_agree(self) -> None:
        """Every reader gets a key's outcome until it expires, or the key is forgotten or purged."""
        for run_id, run in getattr(self, "runs", {}).items():
            for name in KEYS:
                key = run.keys.get(name, Key())
                self.read(run_id, name, key, include_expired=True)
                self.read(run_id, name, Key() if key.expired(self.driver.wall_ms) else key, include_expired=False)

    def read(self, run_id: str, name: str, key: Key, include_expired: bool) -> None:
        answer = self.driver.ask("once.get", key=name, scope_id=run_id, include_expired=include_expired)
        if self.runs[run_id].forgotten:
            assert answer.code == "NOT_FOUND"
            return
        found = dict(answer.body)
        assert bool(found.pop("scopeState", None)) == bool(self.ended(self.runs[run_id]))
        if key.ended and key.ttl_ms is not None:
            assert found.pop("expiresAt") == time_text(key.ended_ms + key.ttl_ms)
        assert found == self.view(key)


TestOnce = pytest.mark.slow(OnceModel.TestCase)


def test_a_key_that_loses_its_ttl_lives_as_long_as_a_run_with_a_deadline() -> None:
    model = OnceModel()
    model.begin(deadline_ms=3 * DAY_MS)
    model.call(number=1, name="a", ttl_ms=0, content=1, wall_ms=0)
    model.call(number=1, name="a", ttl_ms=None, content=2, wall_ms=USUAL_MS)
    model.reads_agree()

"""Apply entries to real state machines and check the invariants after each one.

Two replicas apply the same log. The second is reloaded from its own dump every few entries, which exposes any outcome
that depends on state outside the records. The first is compared before and after each operation, to verify that a
rejected operation changes nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from hashlib import blake2b, sha256
from typing import Any

import msgspec

from runstate_statemachine.core.declarations import OPERATIONS, QUERIES, Access
from runstate_statemachine.machine import ApplyResult, Machine, Outcome, error_outcome
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import (
    OPERATOR,
    SYSTEM,
    Entry,
    decode_entry,
    encode_entry,
    encode_operation,
    genesis_entry,
)
from tests.statemachine.support.checked import CheckedMachine, Replica
from tests.statemachine.support.conformance import conforms
from tests.statemachine.support.result import Result, decoded
from tests.statemachine.support.state import derived, differences, records

WALL_START_MS = 1_767_225_600_000  # 2026-01-01T00:00:00Z
TIME_ALONE = 10  # for empty entries, the reload interval is this many times longer
PERMISSIONS = ("read", "resource_config", "work")


class Driver:
    """Two replicas of one log, with manually advanced leader clocks, a space and an API key.

    Args:
        reload_every: The number of entries between reloads of the second replica from its dump.
        checked: Compare the whole state around every error and after every entry. Disable it for large tests.
        begun: Start with the genesis entry, a space and a key, instead of an empty log.
        feature_level: The initial feature level. The default is the highest.
    """

    def __init__(
        self, *, reload_every: int = 1, checked: bool = True, begun: bool = True, feature_level: int | None = None
    ) -> None:
        self.first = CheckedMachine(checked=checked)
        self.second = Replica()
        self.reload_every = reload_every
        self.checked = checked
        self.log: list[tuple[int, bytes]] = []
        self.applied = ApplyResult([], [])
        self.lease_ms = 0
        self.wall_ms = WALL_START_MS
        self.space = ""
        self.actor = b""
        self._sequence = 0
        if begun:
            self._begin(feature_level)

    # ------------------------------------------------------------------ the log

    def append(self, data: bytes) -> list[Outcome]:
        """Append one encoded entry, apply it to both replicas, and check the invariants."""
        index = len(self.log) + 1
        self.log.append((index, data))
        entry: Entry = decode_entry(data)
        self.applied = self.first.apply(index, entry)
        other = self.second.apply(index, decode_entry(data))
        assert other.outcomes == self.applied.outcomes, (index, self.applied.outcomes, other.outcomes)
        assert other.touched == self.applied.touched, (index, self.applied.touched, other.touched)
        assert self.second.chain == self.first.chain, index
        self._check(entry)
        every = self.reload_every if entry.operations else self.reload_every * TIME_ALONE
        if len(self.log) % every == 0:
            self._reload()
        return self.applied.outcomes

    def apply(
        self,
        operations: Sequence[bytes] = (),
        *,
        lease_ms: int | None = None,
        wall_ms: int | None = None,
        advance_ms: int = 0,
    ) -> list[Result]:
        """Apply one entry of operations from `operation`, stamped with the driver's clocks.

        `advance_ms` first advances both clocks. `lease_ms` and `wall_ms` override this entry's timestamps, and may be
        in the past.
        """
        self.advance(advance_ms)
        stamp_lease_ms = self.lease_ms if lease_ms is None else lease_ms
        stamp_wall_ms = self.wall_ms if wall_ms is None else wall_ms
        origins = [("n1", 1, self._next_sequence()) for _ in operations]
        names = [msgspec.msgpack.decode(data)[0] for data in operations]
        outcomes = self.append(encode_entry(stamp_lease_ms, stamp_wall_ms, self._entropy(), operations, origins))
        self.lease_ms = max(self.lease_ms, stamp_lease_ms)
        self.wall_ms = max(self.wall_ms, stamp_wall_ms)
        return [decoded(name, outcome) for name, outcome in zip(names, outcomes, strict=True)]

    def advance(self, ms: int) -> None:
        """Advance both clocks. The replicas see the new time in the next entry."""
        self.lease_ms += ms
        self.wall_ms += ms

    def settle_due(self, limit: int = 100) -> None:
        """Propose empty entries, as a leader does, until nothing is due at the driver's clocks."""
        for _ in range(limit):
            due_lease_ms, due_wall_ms = self.first.due_lease_ms, self.first.due_wall_ms
            lease = due_lease_ms is not None and due_lease_ms <= self.lease_ms
            wall = due_wall_ms is not None and due_wall_ms <= self.wall_ms
            if not lease and not wall:
                return
            self.apply()
        raise AssertionError(f"still due after {limit} entries: {due_lease_ms} {due_wall_ms}")

    # ------------------------------------------------------------------ operations and queries

    def operation(
        self,
        name: str,
        /,
        *,
        space: str | None = None,
        actor: bytes | None = None,
        deadline_ms: int = 0,
        idempotency: tuple[str, bytes] | None = None,
        attempt: int = 1,
        seen_entry: int = 0,
        raw: bytes | None = None,
        **arguments: Any,
    ) -> bytes:
        """Encode one operation for `apply`.

        Arguments may be spelled `scope_id` or `scopeId`. `space` and `actor` default to the driver's own. `raw` gives
        the arguments as bytes instead of keywords.
        """
        declared = OPERATIONS[name]
        space = _space_of(declared, self.space) if space is None else space
        actor = self._actor_of(declared) if actor is None else actor
        data = _encode_arguments(arguments) if raw is None else raw
        return encode_operation(name, space, actor, deadline_ms, idempotency, data, attempt, seen_entry)

    def do(self, name: str, /, **arguments: Any) -> Result:
        """Apply an entry of one operation. Accepts the arguments of `operation`, and `advance_ms`."""
        advance_ms = arguments.pop("advance_ms", 0)
        (result,) = self.apply([self.operation(name, **arguments)], advance_ms=advance_ms)
        return result

    def ask(
        self,
        name: str,
        /,
        *,
        space: str | None = None,
        actor: bytes | None = None,
        raw: bytes | None = None,
        **arguments: Any,
    ) -> Result:
        """Run a query on both replicas, and check that the results match."""
        data = _encode_arguments(arguments) if raw is None else raw
        space = _space_of(QUERIES[name], self.space) if space is None else space
        actor = self._actor_of(QUERIES[name]) if actor is None else actor
        outcomes = [_answer(machine, name, space, actor, data) for machine in (self.first, self.second)]
        assert outcomes[0] == outcomes[1], outcomes
        conforms(QUERIES[name], outcomes[0])
        return decoded(name, outcomes[0])

    def resume(self, waiting: Result, *, leave: bool = False, **envelope: Any) -> Result:
        """Resume an operation that returned 202, as a node does. With `leave`, leave the wait queue instead."""
        assert waiting.status == 202, waiting
        wait = OPERATIONS[waiting.name].wait
        assert wait is not None, waiting.name
        request = wait.resume(waiting.body, leave)
        result = self.do(wait.take, raw=msgspec.json.encode(request), **envelope)
        return replace(result, name=waiting.name)

    # ------------------------------------------------------------------ credentials

    def new_space(self, name: str, **settings: int) -> str:
        """Create a space and return its ID."""
        result = self.do("spaces.create", name=name, **({"settings": _camel_names(settings)} if settings else {}))
        return str(result["id"])

    def key(self, secret: str, *permissions: str, space: str | None = None, expires_at: str | None = None) -> bytes:
        """Create an API key and return its actor, the hash of the secret."""
        actor = sha256(secret.encode()).digest()
        made = self.do(
            "spaces.create-key",
            space_id=self.space if space is None else space,
            name=secret,
            hash=actor,
            permissions=permissions,
            **({} if expires_at is None else {"expires_at": expires_at}),
        )
        assert made.status == 201, made
        return actor

    def raise_feature_level(self, level: int) -> None:
        """Raise the level, as an operator does after a rolling upgrade."""
        spoken = dict.fromkeys(self.first.member_ids(), level)
        assert self.do("cluster.raise-feature-level", feature_level=level, spoken=spoken).status == 200

    def write(self, table: Any, record: Any) -> None:
        """Write a record directly to both replicas, bypassing the log."""
        for machine in (self.first, self.second):
            machine.store.rows(table).put(record)
            machine.store.commit()

    @contextmanager
    def expecting_defects(self) -> Iterator[list[Exception]]:
        """Allow internal errors inside the block, and yield the list of those in the first replica."""
        expected: list[Exception] = []
        self.first.on_internal_error = expected.append
        yield expected
        self.first.on_internal_error = self.first.met.append

    # ------------------------------------------------------------------ internals

    def _begin(self, feature_level: int | None) -> None:
        members = {"n1": 101, "n2": 102, "n3": 103}
        self.append(genesis_entry("cls_test", members, WALL_START_MS, self._entropy(), feature_level))
        self.space = self.new_space("default")
        self.actor = self.key("default", *PERMISSIONS)

    def _check(self, entry: Entry) -> None:
        first = self.first
        assert first.lease_now_ms >= entry.lease_now_ms, first.index
        assert first.wall_now_ms >= entry.wall_now_ms, first.index
        assert not first.store.changes
        if first.met:
            raise AssertionError(f"internal error at entry {first.index}") from first.met[0]
        if self.checked:
            assert not (found := differences(records(first.store), records(self.second.store))), (first.index, found)

    def _reload(self) -> None:
        dump = self.second.store.dump()
        if self.checked:
            assert self.first.store.dump() == dump
            assert not (found := differences(derived(self.first.store), derived(self.second.store))), found
        self.second = Replica().load(self.second, dump)

    def _actor_of(self, declared: Any) -> bytes:
        match declared.access:
            case Access.OPERATOR:
                return OPERATOR
            case Access.SYSTEM if declared.name.startswith("cluster."):
                return SYSTEM
            case _:
                return self.actor

    def _next_sequence(self) -> int:
        self._sequence += 1
        return self._sequence

    def _entropy(self) -> bytes:
        return blake2b(b"%d" % len(self.log), digest_size=16).digest()


class SingleDriver(Driver):
    """A driver with one replica, for a log that is costly to apply."""

    def __init__(self, *, begun: bool = True) -> None:
        super().__init__(checked=False, begun=begun)
        self.second = self.first

    def append(self, data: bytes) -> list[Outcome]:
        self.log.append((len(self.log) + 1, data))
        entry = decode_entry(data)
        self.applied = self.first.apply(len(self.log), entry)
        self._check(entry)
        return self.applied.outcomes


def _space_of(declared: Any, space: str) -> str:
    return "" if declared.access is Access.OPERATOR else space


def _answer(machine: Machine, name: str, space: str, actor: bytes, data: bytes) -> Outcome:
    declared = QUERIES[name]
    try:
        try:
            request = msgspec.json.decode(data, type=declared.request)
        except (msgspec.ValidationError, msgspec.DecodeError) as error:
            raise ApiError(VALIDATION_FAILED, str(error)) from error
        answer = machine.query(name, request, space, actor)
        outcome = Outcome(200, "", msgspec.json.encode(answer), machine.index, 0)
    except ApiError as refused:
        outcome = error_outcome(refused, machine.index, 0)
    assert not machine.store.changes, f"the query {name} changed state"
    return outcome


def _encode_arguments(arguments: Mapping[str, Any]) -> bytes:
    return msgspec.json.encode(_camel_names(arguments))


def _camel_names(arguments: Mapping[str, Any]) -> dict[str, Any]:
    return {_camel(name): value for name, value in arguments.items()}


def _camel(name: str) -> str:
    head, *rest = name.rstrip("_").split("_")
    return head + "".join(word.capitalize() for word in rest)

"""The apply loop: runs a log entry and returns one outcome per operation.

Every replica applies the same log and reaches the same state. The state machine does no I/O, reads no clock and draws
no random numbers.

A rejected operation changes nothing, except that it may fence its own delayed copies, and record its refusal
(`ApiError.record`). An operation that hits a bug is rolled back and returns INTERNAL, identically on every replica. Any
other exception stops the process before an outcome is returned, because other replicas might not raise it.
"""

from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any

import msgspec

from runstate_statemachine import registry
from runstate_statemachine.core import audit, events
from runstate_statemachine.core.cluster_record import (
    ADDED,
    Learner,
    LeavingMember,
    cluster,
    entry_number,
    leaving_member,
    level_of,
    member_ids,
)
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import (
    OPERATIONS,
    QUERIES,
    WORK_OR_READ,
    Access,
    Offer,
    Operation,
    request_decoder,
)
from runstate_statemachine.diagnostics import event_topics
from runstate_statemachine.idempotency import late_copies
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.membership.feature_level import require_fields, require_operation
from runstate_statemachine.primitives.queues.operations import stored_payloads
from runstate_statemachine.runs import owners, purging
from runstate_statemachine.schema.errors import INTERNAL, UNAVAILABLE, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import (
    FIRST_ATTEMPT,
    LOWEST_SERVED_LEVEL,
    SYSTEM,
    Command,
    Entry,
    decode_operation,
)
from runstate_statemachine.schema.types import Response
from runstate_statemachine.store import snapshot
from runstate_statemachine.store.snapshot import FrozenState, SnapshotValues
from runstate_statemachine.store.tables import DUE_KINDS, PackedEvent, Store, Topic
from runstate_statemachine.tenancy import spaces, usage_history
from runstate_statemachine.tenancy.api_keys import ApiKey
from runstate_statemachine.tenancy.authorization import authenticate, require_permission
from runstate_statemachine.tenancy.metering import EntryMeter

SWEPT_MAX = 256  # due items of one clock that one entry processes
CHANGED_MAX = 16_384  # a sweep stops early after this many record changes; one item can make 1,000
CHANGED_BYTES_MAX = 2 << 20  # also after changing records of this `Table.size`
SWEEP_WORK_MAX = 512  # also after this much `Work`
BUSY_WORK = 768  # of an entry's operations; above `steps.ENTRY_WORK_MAX`, so that bulk work alone rarely reaches it
# Every replica raises these for the same state. Node-local errors (memory, files, stack depth) stop the process.
DETERMINISTIC_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)

_SPACE = Access.SPACE
_CODES_HASHED_WITH_BODY = ("", INTERNAL.code)

_encode = msgspec.json.Encoder().encode


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """The result of one operation.

    Attributes:
        status: The HTTP status. 202 means that the client is in a wait queue; see `declarations.Wait`.
        code: The error code, or "" on success.
        body: JSON. An error has the form `{"error": {"code", "message", "details"?}}`.
        index: The entry that decided the outcome. For a replayed response, this is the original entry.
        position: The operation's position in that entry.
        replayed: Whether the response comes from an idempotency record.
        retry_after_ms: How long the client should wait before it retries, if known.
    """

    status: int
    code: str
    body: bytes
    index: int
    position: int
    replayed: bool = False
    retry_after_ms: int | None = None

    @property
    def deferred(self) -> bool:
        """Whether the operation's entry was too busy for it. Nothing has changed, and the node proposes it again."""
        return self.code == UNAVAILABLE.code and self.retry_after_ms == 0


class ApplyResult(msgspec.Struct, frozen=True):
    """The result of one entry.

    Attributes:
        outcomes: One outcome per operation.
        touched: The topics whose watchers must read the state again.
        events: The emitted events, each with its space ID.
    """

    outcomes: list[Outcome]
    touched: list[Topic]
    events: Sequence[tuple[str, PackedEvent]] = ()


class Machine:
    """One replica's state, with the methods that change and read it."""

    def __init__(self) -> None:
        assert registry.PRIMITIVES
        self.store = Store()
        self.index = 0
        self.lease_now_ms = 0
        self.wall_now_ms = 0
        self.chain = bytes(32)
        self._sequence = 0  # numbers drawn so far by the current entry
        self._meter = EntryMeter()
        self._may_need_room: set[str] = set()  # spaces that the current entry changed, or found full
        self.internal_errors = 0  # rolled-back operations and due items; used only for metrics
        self.on_internal_error: Callable[[Exception], None] = lambda _: None  # lets the node log each error
        # The current time for queries. The node replaces this with its estimate of the cluster's wall time.
        self.read_wall_ms: Callable[[], int] = lambda: 0

    # ------------------------------------------------------------------ status for the Raft layer

    @property
    def cluster_id(self) -> str:
        known = cluster(self.store)
        return "" if known is None else known.cluster_id

    @property
    def feature_level(self) -> int:
        return level_of(self.store)

    @property
    def is_served(self) -> bool:
        """Whether the feature level is high enough for requests. The leader raises older data first."""
        return self.feature_level >= LOWEST_SERVED_LEVEL

    def members(self) -> Mapping[str, int]:
        """Return the voters: node ID to the incarnation of its WAL."""
        known = cluster(self.store)
        return {} if known is None else known.members

    def learners(self) -> Mapping[str, Learner]:
        """Return the non-voting members by node ID."""
        known = cluster(self.store)
        return {} if known is None else known.awaited

    def member_ids(self) -> list[str]:
        """Return the sorted IDs of the voters, the learners and the leaving member."""
        return member_ids(self.store)

    def leaving(self) -> LeavingMember | None:
        """Return the member that is being removed, if any."""
        return leaving_member(self.store)

    def member_addresses(self) -> dict[str, str]:
        """Return each member's replicated peer address, which is empty unless it was added to the running cluster."""
        added = {member.node_id: member.address for member in self.store.rows(ADDED).all()}
        return {node_id: added.get(node_id, "") for node_id in self.member_ids()}

    def added_voters(self) -> dict[str, tuple[int, int]]:
        """Return, for each voter that was added to the running cluster, the index of that entry and its incarnation."""
        voters, added = self.members(), self.store.rows(ADDED).all()
        return {one.node_id: (one.index, voters[one.node_id]) for one in added if one.node_id in voters}

    @property
    def due_lease_ms(self) -> int | None:
        """The earliest lease-time deadline. Can be slow, because it re-indexes postponed items."""
        return self.store.due["lease"].first_ms()

    @property
    def due_wall_ms(self) -> int | None:
        """The earliest wall-time deadline. Can be slow, like `due_lease_ms`."""
        return self.store.due["wall"].first_ms()

    @property
    def not_due_before_ms(self) -> tuple[int | None, int | None]:
        """Cheap lower bounds on the earliest lease-time and wall-time deadlines."""
        return self.store.due["lease"].not_before_ms(), self.store.due["wall"].not_before_ms()

    def is_due(self, lease_ms: int, wall_ms: int) -> bool:
        """Return whether any item is due at the given clock values."""
        return any(self.store.due[clock].first(ms) for clock, ms in (("lease", lease_ms), ("wall", wall_ms)))

    def view(self, space: str, actor: bytes) -> View:
        """Return a read-only view of the state, at the clocks of the last applied entry."""
        return View(
            self.store, space, actor, self.index, self.lease_now_ms, self.wall_now_ms, read_now_ms=self.read_wall_ms()
        )

    # ------------------------------------------------------------------ applying

    def apply(self, index: int, entry: Entry) -> ApplyResult:
        """Apply one entry. Any exception that escapes must stop the process.

        Args:
            index: The entry's log index, which must exceed all earlier ones.
            entry: The decoded entry.
        """
        assert index > self.index, (index, self.index)
        self.index = index
        self.lease_now_ms = max(self.lease_now_ms, entry.lease_now_ms)
        self.wall_now_ms = max(self.wall_now_ms, entry.wall_now_ms)
        self._sequence = 0
        self._sweep("lease", self.lease_now_ms, entry.entropy, position=-2)
        self._sweep("wall", self.wall_now_ms, entry.entropy, position=-1)
        chain = blake2b(self.chain, digest_size=32)
        chain.update(b"%d %d %d %d" % (index, self.lease_now_ms, self.wall_now_ms, len(self.store.changes)))
        outcomes: list[Outcome] = []
        self.store.work.restart()
        for position, data in enumerate(entry.operations):
            outcome = self._run(index, position, data, entry.entropy)
            outcomes.append(outcome)
            # Hash errors by code only, so that a later build can reword them. INTERNAL is hashed with its body.
            decided = outcome.body if outcome.code in _CODES_HASHED_WITH_BODY else outcome.code.encode()
            chain.update(b"%d %d %b" % (outcome.status, len(decided), decided))
        context = self._context("", SYSTEM, len(outcomes), entry.entropy)
        for context.space in self._meter.record(self.store, self.wall_now_ms):
            spaces.note_usage(context)
            usage_history.sample(context)
            self._may_need_room.add(context.space)
        for space in sorted(self._may_need_room):
            purging.start_if_needed(context, space)
        self._may_need_room.clear()
        events.record(self.store, entry_number(self.store, index), self.wall_now_ms)
        self.chain = chain.digest()
        emitted, of_events = self.store.events, event_topics.of_events(self.store)
        return ApplyResult(outcomes, self.store.commit() + of_events, emitted)

    def _context(self, space: str, actor: bytes, position: int, entropy: bytes) -> Context:
        return Context(
            self.store, space, actor, self.index, self.lease_now_ms, self.wall_now_ms, position, entropy, self._sequence
        )

    def _run(self, index: int, position: int, data: bytes, entropy: bytes) -> Outcome:
        command = decode_operation(data)
        context = self._context(command.space, command.actor, position, entropy)
        context.busy = self.store.work.done() >= BUSY_WORK and self.feature_level >= 4
        mark, event_mark = len(self.store.changes), len(self.store.events)
        try:
            outcome = self._execute(context, require_operation(command.name, self.store), command, mark, event_mark)
            self._sequence = context.sequence
        except ApiError as rejection:
            self.store.undo(mark, event_mark)
            rejection.__traceback__ = None  # a frame that holds the error would form a reference cycle
            outcome = error_outcome(rejection, index, position)
        except DETERMINISTIC_ERRORS as error:
            self.store.undo(mark, event_mark)
            self.internal_errors += 1
            self.on_internal_error(error)
            # This message is part of the chain digest. Do not reword it.
            message = f"a defect of the server ({type(error).__name__}); nothing was changed"
            return error_outcome(ApiError(INTERNAL, message), index, position)
        if command.attempt != FIRST_ATTEMPT and _needs_fence(command, outcome, changed=len(self.store.changes) > mark):
            late_copies.fence_off(context, command, outcome.code)
        return outcome

    def _execute(self, context: Context, declared: Operation, command: Command, mark: int, event_mark: int) -> Outcome:
        if 0 < command.deadline_ms < self.lease_now_ms:
            raise ApiError(
                UNAVAILABLE, "the request timed out before it was applied; nothing was changed, so it is safe to retry"
            )
        key = authenticate(context, declared)
        keyed = context.keyed = None if declared.idempotent else command.idempotency
        if keyed is not None:
            stored = stored_payloads.recall(context, *keyed)
            if stored is not None:
                return Outcome(stored.status, "", stored.body, stored.index, stored.position, replayed=True)
        if declared.lookup is None:
            require_permission(key, declared)
            request = self._decode(command, declared)
        else:
            request = self._decode(command, declared)
            if (found := self._look_up(context, key, declared, request)) is not None:
                return Outcome(200, "", _encode(found), context.index, context.position)
            require_permission(key, declared)
        new_work = not declared.urgent and command.actor != SYSTEM
        exempt = declared.when_full and context.feature_level >= 2
        guard = spaces.guard_if_full(context) if new_work and not exempt else None
        if guard is not None:
            self._may_need_room.add(context.space)
        try:
            response = declared.apply(context, request)
        except ApiError as rejection:
            if rejection.record is None:
                raise
            self.store.undo(mark, event_mark)
            context.sequence = self._sequence
            rejection.record(context)
            self.store.require_writable(mark)
            return error_outcome(rejection, context.index, context.position)
        if context.error is not None:
            return error_outcome(context.error, context.index, context.position)
        status = 204 if response is None else 202 if context.waiting else 201 if context.created else 200
        body = b"" if response is None else _encode(response)
        changed = len(self.store.changes) - mark + len(self.store.events) - event_mark
        is_audited = audit.covers(context, declared, request)
        if is_audited or context.keyed is not None:
            context.scope_ids = owners.runs_of_operation(context, request, mark, event_mark)
        if changed:
            late_copies.reject_if_late(context, command)
            # Checked last, so that an ended run or a stale token is reported first. A request that adds no data
            # succeeds even in a full space.
            if guard is not None:
                guard.check()
            if new_work and context.keyed is not None and response is not None:
                idempotency.ensure_capacity(context)
            if is_audited:
                runs = owners.of_runs(context, context.scope_ids)
                audit.record(context, declared, None if key is None else key.id, request, body, runs)
            if context.keyed is not None and response is not None:
                stored_payloads.keep(context, *context.keyed, status, body)
            self.store.require_writable(mark)
            if changed > context.unmetered_changes and declared.access is _SPACE:
                self._meter.add(context, new_work=new_work)
        elif declared.always_stored and context.keyed is not None:
            idempotency.ensure_capacity(context)
            idempotency.keep(context, *context.keyed, status, body)
        return Outcome(status, "", body, context.index, context.position)

    def _decode(self, command: Command, declared: Operation) -> Any:
        try:
            request = request_decoder(declared.request)(command.arguments)
        except (msgspec.ValidationError, msgspec.DecodeError) as error:
            raise ApiError(VALIDATION_FAILED, str(error)) from error
        if declared.later_fields:
            require_fields(declared, command.arguments, self.store)
        return request

    @staticmethod
    def _look_up(view: View, key: ApiKey | None, declared: Operation, request: Any) -> Response | None:
        assert declared.lookup is not None
        require_permission(key, declared, WORK_OR_READ | declared.permissions)
        return declared.lookup(view, request)

    def _sweep(self, clock: str, now_ms: int, entropy: bytes, position: int) -> None:
        """Process a bounded number of due items, oldest first. If any remain, the leader proposes another entry."""
        items = self.store.due[clock]
        if items.first(now_ms) is None:
            return
        failed: list[tuple[str, Any]] = []
        context = self._context("", SYSTEM, position, entropy)
        begun, size, by_size = len(self.store.changes), 0, self.feature_level >= 3
        work, by_work = self.store.work, self.feature_level >= 4
        work.restart()
        for _ in range(SWEPT_MAX):
            if by_work and work.done() >= SWEEP_WORK_MAX:
                break
            item = items.first(now_ms)
            if item is None or len(self.store.changes) - begun >= CHANGED_MAX or size >= CHANGED_BYTES_MAX:
                break
            _, kind, key = item
            table, due = DUE_KINDS[kind]
            record = self.store.rows(table)[key]
            context.space = "" if table.space is None else table.space(record)
            mark, event_mark, examined = len(self.store.changes), len(self.store.events), work.examined
            try:
                due.run(context, record)
                assert items.first(now_ms) != item, f"{kind} did not clear or postpone the deadline of {key!r}"
                self.store.require_writable(mark)
                self._may_need_room.add(context.space)
                if by_size:
                    size += self.store.changed_bytes(mark)
            except (ApiError, *DETERMINISTIC_ERRORS) as error:
                self.store.undo(mark, event_mark)
                self.internal_errors += 1
                self.on_internal_error(error)
                work.examined = examined  # or an item that always fails could use up every sweep
                failed.append((kind, key))
                items.move(kind, key, item[0], None)  # skip the item for the rest of this sweep
        self._sequence = context.sequence
        for kind, key in failed:
            table, due = DUE_KINDS[kind]
            left = self.store.rows(table).get(key)  # another item may have changed or removed the record
            items.move(kind, key, None, None if left is None else due.when(left))

    # ------------------------------------------------------------------ snapshots

    def freeze(self) -> FrozenState:
        """Capture the snapshot values and the records changed since the previous call, in O(1).

        Call this only between entries. Change tracking starts with the first call, so a state machine that is never
        snapshotted does not accumulate changes.
        """
        return FrozenState(self.values, self.store.take_dirty())

    @property
    def values(self) -> SnapshotValues:
        """The state that a snapshot stores in addition to the records."""
        level = self.feature_level
        return SnapshotValues(
            snapshot.format_of(level),
            level,
            self.cluster_id,
            self.index,
            self.lease_now_ms,
            self.wall_now_ms,
            self.chain,
        )

    def restore(self, values: SnapshotValues, store: Store) -> Store:
        """Replace the state with a snapshot, and return the previous store.

        Args:
            values: The snapshot's values, already validated by `snapshot.check_values`.
            store: A store loaded from the same snapshot.
        """
        assert not self.store.changes, "an entry is being applied"
        before, self.store = self.store, store
        self.index = values.index
        self.lease_now_ms, self.wall_now_ms = values.lease_now_ms, values.wall_now_ms
        self.chain = values.chain
        return before

    # ------------------------------------------------------------------ reading

    def query(self, name: str, request: Any, space: str, actor: bytes) -> Any:
        """Run a declared query against this replica's state. Raises ApiError."""
        declared = QUERIES[name]
        view = self.view(space, actor)
        require_permission(authenticate(view, declared), declared)
        return declared.handle(view, request)

    def look_up(self, name: str, request: Any, space: str, actor: bytes) -> Response | None:
        """Return the operation's response if it would change nothing, or None if it must be proposed.

        The operation must declare `lookup`. Call this only after a ReadIndex. Raises ApiError.
        """
        declared = require_operation(name, self.store, request)
        view = self.view(space, actor)
        return self._look_up(view, authenticate(view, declared), declared, request)

    def offer(self, name: str, request: Any, space: str, actor: bytes) -> Offer:
        """Return what an operation declared with `park` could deliver now. Raises ApiError."""
        declared = require_operation(name, self.store, request)
        assert declared.park is not None
        view = self.view(space, actor)
        require_permission(authenticate(view, declared), declared)
        return declared.park.offer(view, request)


def _needs_fence(command: Command, outcome: Outcome, *, changed: bool) -> bool:
    """Return whether the command has an earlier attempt, or may have one and tells its client that it did nothing."""
    if command.idempotency is None:
        return False
    if command.attempt > FIRST_ATTEMPT or outcome.code:
        return True
    declared = OPERATIONS[command.name]
    # A parked request that finds no work is proposed again under the same key.
    return not (changed or outcome.replayed or declared.idempotent or declared.park is not None)


def error_outcome(rejection: ApiError, index: int, position: int) -> Outcome:
    """Return the outcome of a rejected operation."""
    error: dict[str, Any] = {"code": rejection.error.code, "message": rejection.message}
    if rejection.details:
        error["details"] = rejection.details
    return Outcome(
        rejection.error.status,
        rejection.error.code,
        _encode({"error": error}),
        index,
        position,
        retry_after_ms=rejection.retry_after_ms,
    )

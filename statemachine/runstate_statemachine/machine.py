"""One pure, deterministic program: an entry in, one outcome an operation out.

Every replica runs it over the same log and reaches the same state. It does no input or output, reads no clock and draws
no random number. A refused operation changes nothing at all; a defect inside one is undone and answered INTERNAL, the
same on every replica; anything else ends the process before an outcome leaves, because another replica may not have it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from operator import gt
from typing import Any

import msgspec

from runstate_statemachine import registry
from runstate_statemachine.core import audit, events
from runstate_statemachine.core.cluster_record import Learner, cluster, entry_number, level_of
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import QUERIES, WORK_OR_READ, Access, Offer, Operation, request_decoder
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.membership.feature_level import require_fields, require_operation
from runstate_statemachine.primitives.queues import stored_payloads
from runstate_statemachine.schema.errors import INTERNAL, UNAVAILABLE, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import SYSTEM, Command, Entry, decode_operation
from runstate_statemachine.schema.types import Response
from runstate_statemachine.store import snapshot
from runstate_statemachine.store.snapshot import FrozenState, SnapshotValues
from runstate_statemachine.store.tables import DUE_KINDS, PackedEvent, Store, Topic
from runstate_statemachine.tenancy import spaces
from runstate_statemachine.tenancy.api_keys import ApiKey
from runstate_statemachine.tenancy.authorization import authenticate, require_permission
from runstate_statemachine.tenancy.metering import EntryMeter

SWEPT_MAX = 256  # live due items of one clock that one entry works off
CHANGED_MAX = 16_384  # changes of records after which a sweep stops early, for one item may change a thousand
# What every replica raises for the same state. What only one may meet (memory, files, a deep stack) ends the process.
DETERMINISTIC_ERRORS = (ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError)

_SPACE = Access.SPACE
_CODES_HASHED_WITH_BODY = ("", INTERNAL.code)

_encode = msgspec.json.Encoder().encode


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """What became of one operation.

    status: of HTTP; 202 means that the caller stands in a line, see `declare.Wait`. code: of the error table, "" for
    success. body: JSON; of a refusal `{"error": {"code", "message", "details"?}}`. index, position: the entry that
    decided and the place in it (of a replayed answer: the first one's).
    """

    status: int
    code: str
    body: bytes
    index: int
    position: int
    replayed: bool = False
    retry_after_ms: int | None = None


class ApplyResult(msgspec.Struct, frozen=True):
    """What one entry did: an outcome an operation, topics whose readers want to look again, events by space."""

    outcomes: list[Outcome]
    touched: list[Topic]
    events: Sequence[tuple[str, PackedEvent]] = ()


class Machine:
    """One replica's state and the program that changes it."""

    def __init__(self) -> None:
        assert registry.PRIMITIVES
        self.store = Store()
        self.index = 0
        self.lease_now_ms = 0
        self.wall_now_ms = 0
        self.chain = bytes(32)
        self._sequence = 0  # numbers, by the entry that is applied
        self._meter = EntryMeter()
        self.internal_errors = 0  # operations and due items undone because of a defect; for the metric only
        self.on_internal_error: Callable[[Exception], None] = lambda _: (
            None
        )  # told of each, so that the node can log it
        # What readers are told that the time is; the node puts its own idea of the cluster's wall time in here.
        self.read_wall_ms: Callable[[], int] = lambda: 0

    # ------------------------------------------------------------------ what the cluster asks

    @property
    def cluster_id(self) -> str:
        known = cluster(self.store)
        return "" if known is None else known.cluster_id

    @property
    def feature_level(self) -> int:
        return level_of(self.store)

    def members(self) -> Mapping[str, int]:
        """The members that count: node id to the listed incarnation of its journal."""
        known = cluster(self.store)
        return {} if known is None else known.members

    def learners(self) -> Mapping[str, Learner]:
        """The members that do not count now, by node id."""
        known = cluster(self.store)
        return {} if known is None else known.awaited

    def member_ids(self) -> list[str]:
        """All members, whether they count or not, in order."""
        return sorted([*self.members(), *self.learners()])

    @property
    def due_lease_ms(self) -> int | None:
        """Lease time of the earliest due item of that clock. For a look: it may go through all that was put off."""
        return self.store.due["lease"].first_ms()

    @property
    def due_wall_ms(self) -> int | None:
        """Wall time of the earliest due item of that clock. For a look, as `due_lease_ms`."""
        return self.store.due["wall"].first_ms()

    @property
    def not_due_before_ms(self) -> tuple[int | None, int | None]:
        """Lease and wall time before which nothing is due. Costs next to nothing, and may be too early."""
        return self.store.due["lease"].not_before_ms(), self.store.due["wall"].not_before_ms()

    def is_due(self, lease_ms: int, wall_ms: int) -> bool:
        """Whether something is due at these times of the two clocks."""
        return any(self.store.due[clock].first(ms) for clock, ms in (("lease", lease_ms), ("wall", wall_ms)))

    def view(self, space: str, actor: bytes) -> View:
        """The state as a reader sees it, at the clocks of the last applied entry."""
        return View(
            self.store, space, actor, self.index, self.lease_now_ms, self.wall_now_ms, told_now_ms=self.read_wall_ms()
        )

    # ------------------------------------------------------------------ applying

    def apply(self, index: int, entry: Entry) -> ApplyResult:
        """Run one entry.

        index: of the entry in the log, above every one before. Raises only what must end the process.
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
        for position, data in enumerate(entry.operations):
            outcome = self._run(index, position, data, entry.entropy)
            outcomes.append(outcome)
            # The words of a refusal decide nothing, and another build may have better ones; those of a defect name it.
            decided = outcome.body if outcome.code in _CODES_HASHED_WITH_BODY else outcome.code.encode()
            chain.update(b"%d %d %b" % (outcome.status, len(decided), decided))
        context = self._context("", SYSTEM, len(outcomes), entry.entropy)
        for context.space in self._meter.record(self.store, self.wall_now_ms):
            spaces.note_usage(context)
        events.record(self.store, entry_number(self.store, index), self.wall_now_ms)
        self.chain = chain.digest()
        return ApplyResult(outcomes, events=self.store.events, touched=self.store.commit())

    def _context(self, space: str, actor: bytes, position: int, entropy: bytes) -> Context:
        clocks = self.lease_now_ms, self.wall_now_ms
        return Context(self.store, space, actor, self.index, *clocks, position, entropy, self._sequence)

    def _run(self, index: int, position: int, data: bytes, entropy: bytes) -> Outcome:
        command = decode_operation(data)
        context = self._context(command.space, command.actor, position, entropy)
        mark, told = len(self.store.changes), len(self.store.events)
        try:
            outcome = self._execute(context, require_operation(command.name, self.store), command, mark, told)
            self._sequence = context.sequence
            return outcome
        except ApiError as refused:
            self.store.undo(mark, told)
            return error_outcome(refused, index, position)
        except DETERMINISTIC_ERRORS as defect:
            self.store.undo(mark, told)
            self.internal_errors += 1
            self.on_internal_error(defect)
            message = f"a defect of the server ({type(defect).__name__}); nothing was changed"
            return error_outcome(ApiError(INTERNAL, message), index, position)

    def _execute(self, context: Context, declared: Operation, command: Command, mark: int, told: int) -> Outcome:
        if 0 < command.deadline_ms < self.lease_now_ms:
            raise ApiError(UNAVAILABLE, "the request's time ran out before it was applied; nothing was changed")
        key = authenticate(context, declared)
        keyed = context.keyed = None if declared.idempotent else command.idempotency
        if keyed is not None:
            answered = stored_payloads.recall(context, *keyed)
            if answered is not None:
                return Outcome(answered.status, "", answered.body, answered.index, answered.position, replayed=True)
        found = (
            None if declared.lookup is None else self._look_up(context, key, declared, self._decode(command, declared))
        )
        if found is not None:
            return Outcome(200, "", _encode(found), context.index, context.position)
        require_permission(key, declared)
        request = self._decode(command, declared)
        new_work = not declared.urgent and command.actor != SYSTEM
        full = spaces.full_error(context) if new_work else None
        kept = None if full is None else spaces.current_usage(context)
        answer = declared.apply(context, request)
        if context.error is not None:
            return error_outcome(context.error, context.index, context.position)
        status = 204 if answer is None else 202 if context.waiting else 201 if context.created else 200
        body = b"" if answer is None else _encode(answer)
        changed = len(self.store.changes) - mark + len(self.store.events) - told
        if changed:
            # Said last, for an ended run or a lost token matters more; and whoever learns of what exists adds nothing.
            if full is not None and kept is not None and any(map(gt, spaces.current_usage(context), kept)):
                raise full
            if new_work and context.keyed is not None and answer is not None:
                idempotency.ensure_capacity(context)
            if declared.audited:
                audit.record(context, declared, None if key is None else key.id, request, body)
            if context.keyed is not None and answer is not None:
                stored_payloads.keep(context, *context.keyed, status, body)
            self.store.require_writable(mark)
            if changed > context.unmetered_changes and declared.access is _SPACE:
                self._meter.add(context, new_work=new_work)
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
        """Work off due items, oldest first, a bounded number; what is left makes the leader propose again at once."""
        items = self.store.due[clock]
        if items.first(now_ms) is None:
            return
        failed: list[tuple[str, Any]] = []
        context = self._context("", SYSTEM, position, entropy)
        begun = len(self.store.changes)
        for _ in range(SWEPT_MAX):
            item = items.first(now_ms)
            if item is None or len(self.store.changes) - begun >= CHANGED_MAX:
                break
            _, kind, key = item
            table, due = DUE_KINDS[kind]
            record = self.store.rows(table)[key]
            context.space = "" if table.space is None else table.space(record)
            mark, told = len(self.store.changes), len(self.store.events)
            try:
                due.run(context, record)
                assert items.first(now_ms) != item, f"{kind} left {key!r} due"
                self.store.require_writable(mark)
            except (ApiError, *DETERMINISTIC_ERRORS) as defect:
                self.store.undo(mark, told)
                self.internal_errors += 1
                self.on_internal_error(defect)
                failed.append((kind, key))
                items.move(kind, key, item[0], None)  # out of the way of the others until this sweep is over
        self._sequence = context.sequence
        for kind, key in failed:
            table, due = DUE_KINDS[kind]
            left = self.store.rows(table).get(key)  # another item may have changed or removed it meanwhile
            items.move(kind, key, None, None if left is None else due.when(left))

    # ------------------------------------------------------------------ images

    def freeze(self) -> FrozenState:
        """The machine as it is, for an image: its values, and the records changed since the last call. O(1).

        Only between two entries. Changes are noted from the first call on, so that a machine of which nobody takes
        images keeps none.
        """
        return FrozenState(self.values, self.store.take_dirty())

    @property
    def values(self) -> SnapshotValues:
        """What an image of the machine has besides its records."""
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
        """Become the machine that an image was taken of. Returns the store that was in place before.

        values: as `image_state.check_values` approves them. store: loaded from the records of the same image.
        """
        assert not self.store.changes, "an entry is being applied"
        before, self.store = self.store, store
        self.index = values.index
        self.lease_now_ms, self.wall_now_ms = values.lease_now_ms, values.wall_now_ms
        self.chain = values.chain
        return before

    # ------------------------------------------------------------------ reading

    def query(self, name: str, request: Any, space: str, actor: bytes) -> Any:
        """Answer a declared query from this replica's state. Raises Refused."""
        declared = QUERIES[name]
        view = self.view(space, actor)
        require_permission(authenticate(view, declared), declared)
        return declared.handle(view, request)

    def look_up(self, name: str, request: Any, space: str, actor: bytes) -> Response | None:
        """What the operation of that name would answer if it has nothing to change, None if it must be proposed.

        Only for operations declared with `lookup`, and only behind a read index. Raises Refused.
        """
        declared = require_operation(name, self.store, request)
        view = self.view(space, actor)
        return self._look_up(view, authenticate(view, declared), declared, request)

    def offer(self, name: str, request: Any, space: str, actor: bytes) -> Offer:
        """What the operation of that name, declared with `park`, could hand out now. Raises Refused."""
        declared = require_operation(name, self.store, request)
        assert declared.park is not None
        view = self.view(space, actor)
        require_permission(authenticate(view, declared), declared)
        return declared.park.offer(view, request)


def error_outcome(refused: ApiError, index: int, position: int) -> Outcome:
    """The outcome of an operation that was refused."""
    error: dict[str, Any] = {"code": refused.error.code, "message": refused.message}
    if refused.details:
        error["details"] = refused.details
    return Outcome(
        refused.error.status,
        refused.error.code,
        _encode({"error": error}),
        index,
        position,
        retry_after_ms=refused.retry_after_ms,
    )

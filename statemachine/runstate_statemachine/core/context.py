"""The environment of queries and operations.

A `View` provides the state, the request's space and actor, and the clocks of the last entry. A `Context` also creates
IDs, tokens and events. An operation has no other inputs: no system clock, randomness or I/O.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Protocol, TypeVar

import msgspec

from runstate_statemachine.core.cluster_record import entry_number, level_of, was_lost
from runstate_statemachine.schema.errors import UNAVAILABLE, ApiError
from runstate_statemachine.schema.log_entry import Idempotency
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Rows, Store, Table

R = TypeVar("R", bound=Record)
_encode = msgspec.json.Encoder().encode
INDEX_SHIFT = 21  # a number is (entry number << INDEX_SHIFT) | sequence within the entry
BUSY_SEARCH_MAX = 16  # see `Context.busy`
BUSY_STEP_MAX = 4


def last_number(view: View, index: int | None = None) -> int:
    """Return the highest number that the entries up to `index` can issue. It defaults to the view's entry."""
    return (entry_number(view.store, (view.index if index is None else index) + 1) << INDEX_SHIFT) - 1


def numbers_lost(view: View, number: int) -> bool:
    """Return whether only an entry lost in a recovery or restore can have issued the number."""
    return was_lost(view.store, number >> INDEX_SHIFT)


class _RowsOf(Protocol):
    def __call__(self, table: Table[R], /) -> Rows[R]: ...


class View:
    """Read-only access to the state for one request.

    Attributes:
        rows: Returns the records of a table. It is a bound dict method, because an operation calls it a dozen times.
        space: The space ID, or "" for operator requests.
        actor: The SHA-256 hash of the API key's secret, OPERATOR or SYSTEM.
        index: The last applied entry.
        lease_now_ms: The lease clock of that entry. Deadlines are compared with this or with `wall_now_ms`.
        wall_now_ms: The wall clock of that entry.
        read_now_ms: The current wall time for queries, because the last entry may be old. It is used for reporting and
            for API key expiry. In an operation it equals `wall_now_ms`.
        organization: The organization that owns the space. Set when an API key is authenticated.
    """

    __slots__ = (
        "actor",
        "index",
        "lease_now_ms",
        "organization",
        "read_now_ms",
        "rows",
        "space",
        "store",
        "wall_now_ms",
    )

    def __init__(
        self,
        store: Store,
        space: str,
        actor: bytes,
        index: int,
        lease_now_ms: int,
        wall_now_ms: int,
        read_now_ms: int = 0,
    ) -> None:
        self.store = store
        self.rows: _RowsOf = store._rows.__getitem__
        self.space = space
        self.actor = actor
        self.index = index
        self.lease_now_ms = lease_now_ms
        self.wall_now_ms = wall_now_ms
        self.read_now_ms = max(wall_now_ms, read_now_ms)
        self.organization: Any = None

    @property
    def feature_level(self) -> int:
        """The cluster's feature level. Responses and changes of a later level must not be produced yet."""
        return level_of(self.store)

    def examine(self, records: int = 1) -> None:
        """Count records that a loop has read towards the work of the entry. A query has no entry."""

    def search(self, records: int = 1) -> None:
        """Like `examine`, for a loop that can be long, in an operation that can be deferred to a later entry."""

    def step_size(self, usual: int) -> int:
        """Return the bound of a loop whose remainder a due item handles. It is constant during an operation."""
        return usual

    def lease_text(self, deadline_ms: int) -> str:
        """Format a lease-time deadline as its expected wall time."""
        return time_text(self.wall_now_ms + deadline_ms - self.lease_now_ms)


class Context(View):
    """Read and write access to the state for one operation or due item.

    Attributes:
        sequence: How many numbers the entry has drawn so far.
        busy: Earlier operations of the entry have done much work, so `search` and `step_size` allow this one little.
            Never set for a due item.
    """

    __slots__ = (
        "_entropy",
        "_searched",
        "busy",
        "created",
        "delivered_id",
        "error",
        "keyed",
        "metered_steps",
        "position",
        "scope_ids",
        "sequence",
        "unmetered_changes",
        "wait_ttl_ms",
        "waiting",
    )

    def __init__(
        self,
        store: Store,
        space: str,
        actor: bytes,
        index: int,
        lease_now_ms: int,
        wall_now_ms: int,
        position: int,
        entropy: bytes,
        drawn: int = 0,
    ) -> None:
        self.store = store
        self.rows = store._rows.__getitem__
        self.space = space
        self.actor = actor
        self.index = index
        self.lease_now_ms = lease_now_ms
        self.wall_now_ms = self.read_now_ms = wall_now_ms
        self.organization = None
        self.position = position
        self._entropy = entropy
        self._searched = 0
        self.busy = False
        self.sequence = drawn
        self.created = False
        self.waiting = False
        self.unmetered_changes = 0  # bookkeeping changes, which do not count against the plan
        self.metered_steps = 0  # see `steps.run_step`
        # The idempotency key and fingerprint under which the response is stored if anything changes. An operation can
        # clear it to store nothing, or set it to the key of the request that it resumes.
        self.keyed: Idempotency | None = None
        self.wait_ttl_ms = 0  # extra lease time to retain a response that holds a wait queue position
        self.delivered_id = ""  # the message whose payload is in the response
        self.scope_ids: tuple[str, ...] = ()  # the runs whose text can be in the response
        self.error: ApiError | None = None

    def examine(self, records: int = 1) -> None:
        self.store.work.examined += records

    def search(self, records: int = 1) -> None:
        """Raises UNAVAILABLE if the entry is busy and the search is long. See `Outcome.deferred`."""
        self.store.work.examined += records
        self._searched += records
        if self.busy and self._searched > BUSY_SEARCH_MAX:
            text = "the cluster is busy, and this request has many records to examine; nothing was changed, so retry it"
            raise ApiError(UNAVAILABLE, text, retry_after_ms=0)

    def step_size(self, usual: int) -> int:
        return min(usual, BUSY_STEP_MAX) if self.busy else usual

    def mark_created(self) -> None:
        """Respond with status 201."""
        self.created = True

    def mark_waiting(self) -> None:
        """Respond with status 202, because the client is now in a wait queue. See `declarations.Wait`."""
        self.waiting = True

    def fail_without_undo(self, error: ApiError) -> None:
        """Respond with an error but keep the changes. Use this only when a client leaves a wait queue.

        Joining and leaving cancel out, so the request as a whole still changes nothing.
        """
        self.error = error

    def number(self) -> int:
        """Return an increasing number that is unique over the lifetime of the cluster."""
        self.sequence += 1
        assert self.sequence < 1 << INDEX_SHIFT
        return (entry_number(self.store, self.index) << INDEX_SHIFT) | self.sequence

    def latest_number(self) -> int:
        """Return the number that was drawn last. After `emit`, it is the event's position."""
        return (entry_number(self.store, self.index) << INDEX_SHIFT) | self.sequence

    def new_id(self, prefix: str) -> str:
        """Return an ID, such as `clm_…`, that sorts by creation time."""
        return f"{prefix}_{self.number():020x}"

    def token(self, resource: str, generation: int) -> str:
        """Return an unguessable token that contains the resource ID and the generation."""
        self.sequence += 1
        secret = f"{self.index}.{self.position}.{self.sequence}.{resource}".encode()
        return f"{resource}.{generation}.{blake2b(secret, key=self._entropy, digest_size=16).hexdigest()}"

    def random_below(self, sides: int) -> int:
        """Return a number in `range(sides)`. It is equal on all replicas and unpredictable before the entry exists."""
        self.sequence += 1
        seed = f"{self.index}.{self.position}.{self.sequence}".encode()
        return int.from_bytes(blake2b(seed, key=self._entropy, digest_size=8).digest()) % sides

    def emit(self, type_: str, aggregate: tuple[str, str], scope_id: str | None = None, **payload: Any) -> None:
        """Emit an event.

        Args:
            type_: A declared event type.
            aggregate: The (kind, ID) of the event's subject.
            scope_id: The run that the event belongs to, if any.
            **payload: JSON values with camelCase names. Never include a token.
        """
        self.emit_payload(type_, aggregate, scope_id, payload)

    def emit_payload(
        self, type_: str, aggregate: tuple[str, str], scope_id: str | None, payload: Mapping[str, Any]
    ) -> None:
        """Emit an event like `emit`, with the payload given as a mapping."""
        self.sequence += 1
        assert self.sequence < 1 << INDEX_SHIFT
        kind, id_ = aggregate
        self.store.events.append((self.space, (self.sequence, type_, kind, id_, scope_id, _encode(payload))))

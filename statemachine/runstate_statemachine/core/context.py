"""What a query and an operation may know and do besides their request.

A `View` reads: the state, the space and actor of the request, both clocks as the last entry left them. A `Context` also
changes: new ids, tokens, events. Nothing else reaches an operation: no clock, no randomness, no input or output.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, TypeVar

import msgspec

from runstate_statemachine.core.cluster_record import entry_number, level_of, was_lost
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.log_entry import Idempotency
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Rows, Store, Table

R = TypeVar("R", bound=Record)
_encode = msgspec.json.Encoder().encode
INDEX_SHIFT = 21  # of the entry's index in a number; below it all numbers of the entry are counted


def last_number(view: View) -> int:
    """The highest number that anything of the view's entry, or of one before, can have."""
    return (entry_number(view.store, view.index + 1) << INDEX_SHIFT) - 1


def numbers_lost(view: View, number: int) -> bool:
    """Whether the number can only have been given by an entry that the cluster lost and went on without."""
    return was_lost(view.store, number >> INDEX_SHIFT)


class View:
    """The state as one reader sees it.

    space: id of the space, "" for the operator's calls. actor: SHA-256 of the key's secret, OPERATOR or SYSTEM.
    lease_now_ms, wall_now_ms: the clocks of the last applied entry; whatever is judged is judged by them. index: that
    entry's index. told_now_ms: the wall time to tell a reader who asks what time it is, for the last entry may be long
    ago; nothing is judged by it but the end of an API key. organization: whose plan counts for the space, of a request
    with an API key.
    """

    __slots__ = ("actor", "index", "lease_now_ms", "organization", "read_now_ms", "space", "store", "wall_now_ms")

    def __init__(
        self,
        store: Store,
        space: str,
        actor: bytes,
        index: int,
        lease_now_ms: int,
        wall_now_ms: int,
        told_now_ms: int = 0,
    ) -> None:
        self.store = store
        self.space = space
        self.actor = actor
        self.index = index
        self.lease_now_ms = lease_now_ms
        self.wall_now_ms = wall_now_ms
        self.read_now_ms = max(wall_now_ms, told_now_ms)
        self.organization: Any = None

    def rows(self, table: Table[R]) -> Rows[R]:
        return self.store._rows[table]  # as `Store.rows`, one call less where it counts most

    @property
    def feature_level(self) -> int:
        """What the cluster does; an answer or a change that came with a later level must not be given yet."""
        return level_of(self.store)

    def lease_text(self, deadline_ms: int) -> str:
        """A lease-time deadline as the wall time at which it is expected to come."""
        return time_text(self.wall_now_ms + deadline_ms - self.lease_now_ms)


class Context(View):
    """A view that one operation (or one due item) of an entry may change the state through.

    drawn: how many numbers the entry has drawn up to now.
    """

    __slots__ = (
        "_entropy",
        "created",
        "delivered_id",
        "error",
        "keyed",
        "position",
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
        self.space = space
        self.actor = actor
        self.index = index
        self.lease_now_ms = lease_now_ms
        self.wall_now_ms = self.read_now_ms = wall_now_ms
        self.organization = None
        self.position = position
        self._entropy = entropy
        self.sequence = drawn
        self.created = False
        self.waiting = False
        self.unmetered_changes = (
            0  # changes that only say that something was asked for, and make no operation of a call
        )
        # Under which idempotency key, with which fingerprint, the answer is kept if anything was changed. An operation
        # clears it to have its answer forgotten, or sets it to that of the request that it goes on with.
        self.keyed: Idempotency | None = None
        self.wait_ttl_ms = 0  # lease time for which a place in a line stays that is found again by the answer
        self.delivered_id = ""  # the message whose payload is in the response
        self.error: ApiError | None = None

    def mark_created(self) -> None:
        """The answer is 201."""
        self.created = True

    def mark_waiting(self) -> None:
        """The answer is 202: the caller stands in a line now, see `declare.Wait`."""
        self.waiting = True

    def fail_without_undo(self, refused: ApiError) -> None:
        """Answer with a refusal although something was changed: only for a caller that gives up its place in a line.

        Over both operations of such a request nothing but its own place has come and gone.
        """
        self.error = refused

    def number(self) -> int:
        """Unique over the life of the cluster, rising with every call, entry and operation."""
        self.sequence += 1
        assert self.sequence < 1 << INDEX_SHIFT
        return (entry_number(self.store, self.index) << INDEX_SHIFT) | self.sequence

    def new_id(self, prefix: str) -> str:
        """An id such as `clm_…` that sorts by creation."""
        return f"{prefix}_{self.number():020x}"

    def token(self, thing: str, generation: int) -> str:
        """An unguessable token that names the thing that it is for and its generation."""
        self.sequence += 1
        secret = f"{self.index}.{self.position}.{self.sequence}.{thing}".encode()
        return f"{thing}.{generation}.{blake2b(secret, key=self._entropy, digest_size=16).hexdigest()}"

    def random_below(self, sides: int) -> int:
        """A number from 0 to sides - 1, the same on every node and unknown before the entry is made."""
        self.sequence += 1
        thrown = f"{self.index}.{self.position}.{self.sequence}".encode()
        return int.from_bytes(blake2b(thrown, key=self._entropy, digest_size=8).digest()) % sides

    def emit(self, type_: str, aggregate: tuple[str, str], scope_id: str | None = None, **payload: Any) -> None:
        """Record an event of this entry; it is kept, listed and watched like any record.

        aggregate: (kind, id) of what it happened to. payload: camelCase facts as JSON values, never a token.
        """
        self.emit_payload(type_, aggregate, scope_id, payload)

    def emit_payload(
        self, type_: str, aggregate: tuple[str, str], scope_id: str | None, payload: Mapping[str, Any]
    ) -> None:
        """As `emit`, for who has the payload as one."""
        self.sequence += 1
        assert self.sequence < 1 << INDEX_SHIFT
        kind, id_ = aggregate
        self.store.events.append((self.space, (self.sequence, type_, kind, id_, scope_id, _encode(payload))))

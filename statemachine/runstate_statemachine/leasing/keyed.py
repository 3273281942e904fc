"""Keys of quotas and pools, which give each tenant, host or model a limit of its own.

A key is an ordinary quota or pool record with `key` set, so it has its own usage and wait queue. The named resource is
its parent. A key is created by its first use, has its parent's settings, and is deleted once it is idle. It is in no
list and cannot be found by name.
"""

from collections.abc import Callable
from typing import Any, Protocol, TypeVar

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table, Unique

IDLE_MS = 60_000  # wall time between the checks that delete an idle key
CHANGES_MAX = 512  # record changes per step of an update
LATER_FIELDS = {"key": 2}

R = TypeVar("R", bound=Record)


class KeyOf(Record, frozen=True):
    """Marks a quota or pool as a key. `check_at_ms` is the wall time at which it is deleted if it is idle."""

    parent_id: str
    name: str
    check_at_ms: int


class KeyUpdate(Record, frozen=True):
    """The progress of copying a parent's new settings to its keys: the last key updated, and when to continue."""

    after_id: str
    at_ms: int


class Resource(Protocol):
    """A quota or a pool."""

    @property
    def id(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def key(self) -> KeyOf | UnsetType: ...


BY_KEY: Unique[Any] = Unique(by=lambda r: None if r.key is UNSET else (r.key.parent_id, r.key.name))
OF_PARENT: Ordered[Any] = Ordered(group=lambda r: None if r.key is UNSET else r.key.parent_id, order=lambda r: r.id)
IN_SPACE: Ordered[Any] = Ordered(group=lambda r: None if r.key is UNSET else r.space, order=lambda r: r.id)
INDEXES = (BY_KEY, OF_PARENT, IN_SPACE)


def find(view: View, table: Table[R], parent_id: str, key: str) -> R | None:
    """Return the record of a key, or None if the key is idle."""
    return view.rows(table).find(BY_KEY, (parent_id, key))


def count(view: View, table: Table[Any], parent_id: str) -> int:
    """Return the number of keys that are in use, or were until recently."""
    return view.rows(table).count(OF_PARENT, parent_id)


def parent_of(resource: Resource) -> str | UnsetType:
    """Return the ID of a key's parent, or UNSET for a named resource."""
    return UNSET if resource.key is UNSET else resource.key.parent_id


def full_name(name: str, key: str) -> str:
    """Return the name under which messages and events show a key of the resource `name`."""
    return f"{name}[{key}]"


def new_fields(view: View, parent: Resource, key: str) -> dict[str, Any]:
    """Return the `name` and `key` fields of a new key. Raises VALIDATION_FAILED if the parent is itself a key."""
    require_named(parent)
    return {"name": full_name(parent.name, key), "key": KeyOf(parent.id, key, view.wall_now_ms + IDLE_MS)}


def require_named(resource: Resource) -> None:
    """Raise VALIDATION_FAILED if a request that needs a named resource has the ID of one of its keys."""
    if resource.key is not UNSET:
        text = f"{resource.id} is the key {resource.name!r}; use the ID of its quota or pool, {resource.key.parent_id}"
        raise ApiError(VALIDATION_FAILED, text)


def check_at(resource: Resource) -> int | None:
    """Return the wall time of a key's next idle check, or None for a named resource."""
    return None if resource.key is UNSET else resource.key.check_at_ms


def keep(context: Context, table: Table[Any], record: Any, until_ms: int = 0) -> None:
    """Postpone the idle check of a key that is in use, at least until the wall time `until_ms`."""
    key = replace(record.key, check_at_ms=max(until_ms, context.wall_now_ms + IDLE_MS))
    context.rows(table).put(replace(record, key=key))


def update(context: Context, table: Table[Any], parent: Any, after_id: str, apply: Callable[[Any], object]) -> None:
    """Call `apply` with the parent's keys after `after_id`. Store in the parent where to continue if keys remain."""
    rows, begun = context.rows(table), len(context.store.changes)
    progress: KeyUpdate | UnsetType = UNSET
    for _ in range(most := context.step_size(CHANGES_MAX)):
        record = next(rows.ordered(OF_PARENT, parent.id, after=after_id), None)
        if record is None:
            progress = UNSET
            break
        context.examine()
        apply(record)
        after_id = record.id
        progress = KeyUpdate(after_id, context.wall_now_ms + 1)
        if len(context.store.changes) - begun >= most:
            break
    if progress != parent.key_update:
        rows.put(replace(rows[parent.id], key_update=progress))


def update_at(parent: Any) -> int | None:
    """Return the wall time at which an unfinished `update` continues, or None."""
    return None if parent.key_update is UNSET else int(parent.key_update.at_ms)

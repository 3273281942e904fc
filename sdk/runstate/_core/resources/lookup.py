"""Look up quotas, pools, budgets and queues by name. Each result is cached per client. For the private loop only.

A quota, pool or budget can be deleted, and its name can then belong to a new ID. Requests for a cached ID therefore go
through `with_current`, which costs nothing until one fails.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, TypedDict
from uuid import UUID

from runstate._core.session.session import Space
from runstate._core.transport.encoding import quote_segment
from runstate.errors import ConfigError, NotFoundError

Resource = Mapping[str, Any]  # the server's JSON, with the ID, name and settings

KEY_CHARACTERS = 512


class Omitted(Enum):
    """The default of an argument for which None is a value. A `key=` that is None by mistake must share no limit."""

    OMITTED = "OMITTED"

    def __repr__(self) -> str:
        return "..."


OMITTED = Omitted.OMITTED

Key = str | int | UUID | Enum


class KeyCount(TypedDict, total=False):
    """The part of a quota's or pool's status that is present only while it has keys."""

    keys: int


def parse_key(key: object, what: str = "key") -> str | None:
    """Return the key of a quota or pool as text, or None if it was omitted. Raises ConfigError, naming it as `what`."""
    if key is OMITTED:
        return None
    if key is None:
        raise ConfigError(f"{what}: must not be None; use a key such as 'anonymous', or omit key= to share one limit")
    value = key.value if isinstance(key, Enum) else key
    if isinstance(value, bool) or not isinstance(value, (str, int, UUID)):
        raise ConfigError(f"{what}: must be a string, an integer or a UUID, not {key!r:.80}; convert it to a string")
    text = str(value)
    if not 1 <= len(text) <= KEY_CHARACTERS:
        raise ConfigError(f"{what}: must have 1 to {KEY_CHARACTERS} characters, not {len(text)}")
    quote_segment(text)  # rejects invalid Unicode
    return text


async def put_by_name(space: Space, kind: str, name: str, settings: Mapping[str, Any]) -> Resource:
    """Create a resource with these settings, or check that the existing one has them. Bypasses the cache.

    Args:
        space: The space.
        kind: The collection in the HTTP path, such as `permits`.
        name: The name of the resource.
        settings: The request fields. Without any, a quota, pool or budget is only looked up.

    Raises:
        NotFoundError: The resource does not exist, and no settings were given.
        ConflictError: It exists with other settings, which `details["differs"]` lists.
    """
    if settings.get("resetEvery") == "NEVER":
        settings = {**settings, "perRun": False}  # a budget per run never resets either, but is another cap
    return (await space.request("PUT", f"/{kind}/by-name/{quote_segment(name)}", settings)).body


async def get_by_name(space: Space, kind: str, name: str) -> Resource:
    """Return a cached resource, whose changeable settings may be outdated. Raises NotFoundError."""
    return await space.cached((kind, name, "{}"), lambda: put_by_name(space, kind, name, {}))


def forget(space: Space, resource: Resource) -> None:
    """Remove every cached lookup and declaration of a resource."""
    space.session.cache.discard(lambda value: isinstance(value, Mapping) and value.get("id") == resource["id"])


async def with_current[T](
    space: Space, resolve: Callable[[], Awaitable[Resource]], use: Callable[[Resource], Awaitable[T]]
) -> T:
    """Call `use` with the cached resource that `resolve` returns, and again with its successor if it was deleted.

    If there is no successor, `resolve` raises NotFoundError.
    """
    resource = await resolve()
    while True:
        try:
            return await use(resource)
        except NotFoundError:
            forget(space, resource)
            stale, resource = resource, await resolve()
            if resource["id"] == stale["id"]:  # something else was not found, such as the run
                raise


async def with_named[T](space: Space, kind: str, name: str, use: Callable[[Resource], Awaitable[T]]) -> T:
    """Call `use` with the resource that has this name now. See `with_current`."""
    return await with_current(space, lambda: get_by_name(space, kind, name), use)


@dataclass(frozen=True)
class ResourceRef:
    """Identifies a resource by name, ID or both, and optionally one key of a quota or pool.

    `kind` is the collection in the HTTP path, such as `permits`.
    """

    kind: str
    name: str | None = None
    id: str | None = None
    key: str | None = None

    def with_key(self, key: Key) -> ResourceRef:
        """Return the reference for a `key=` argument. Raises ConfigError."""
        return self if key is OMITTED else replace(self, key=parse_key(key))

    async def path(self, space: Space) -> str:
        """Return the path relative to the space. Requests add the key to it as a field or query parameter.

        Raises NotFoundError.
        """
        id_ = self.id if self.name is None or self.id else (await get_by_name(space, self.kind, self.name))["id"]
        return f"/{self.kind}/{quote_segment(str(id_))}"

    async def use[T](self, space: Space, call: Callable[[ResourceRef], Awaitable[T]]) -> T:
        """Call `call` with a reference that has an ID. A reference by name follows the name to a new resource."""
        if self.name is None or self.id:
            return await call(self)
        return await with_named(space, self.kind, self.name, lambda found: call(replace(self, id=found["id"])))

    def __str__(self) -> str:
        resource = str(self.id) if self.name is None else repr(self.name)
        return resource if self.key is None else f"{resource} for key {self.key!r}"


def is_split(budget: Resource) -> bool:
    """Return whether the budget keeps a total for each run, or for each value of a tag."""
    return bool(budget.get("perRun") or budget.get("byTag"))
